"""The put operation: validate messages and append them to the commit log."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import duration
from commitlake.pipelines.log.append_ids import expect_batch_id
from commitlake.pipelines.plugins.loading import load_function, load_hook
from commitlake.pipelines.produce.put_input import PutOptions, put_input
from commitlake.pipelines.produce.put_traces import expect_trace_topic, trace_batch
from commitlake.pipelines.produce.send_status import SendStatus
from commitlake.pipelines.rocketmq.compression import Codec
from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.store.head import read_head
from commitlake.pipelines.store.result import OMIT_IF_NONE, OperationResult
from commitlake.pipelines.transaction.local import roll_back_halves, run_local_transactions


@dataclass(frozen=True)
class PutResult(OperationResult):
    """The outcome of a put.

    Attributes:
        appended: Messages that this call appended.
        already: Messages skipped because an earlier or concurrent put appended them.
        rejected: Invalid rows, quarantined in `rejected_messages`.
        first_offset: Physical offset of the first appended message; None if nothing was appended.
        next_offset: The log end offset.
        send_status: SEND_OK, or FLUSH_SLAVE_TIMEOUT if the messages are stored but not yet replicated.
        committed: Half messages committed by `local_transaction`; None without one.
        rolled_back: Half messages rolled back; None without `local_transaction`.
        refused: Local transaction results that could not be applied; None without `local_transaction`.
        unknown: Half messages left for `check_transactions`; None without `local_transaction`.
    """

    appended: int
    already: int
    rejected: int
    first_offset: int | None
    next_offset: int
    send_status: str
    committed: int | None = field(default=None, metadata=OMIT_IF_NONE)
    rolled_back: int | None = field(default=None, metadata=OMIT_IF_NONE)
    refused: int | None = field(default=None, metadata=OMIT_IF_NONE)
    unknown: int | None = field(default=None, metadata=OMIT_IF_NONE)


def put_messages(
    context: JobContext,
    messages: str,
    *,
    format: str = "jsonl",
    batch_id: str | None = None,
    on_bad: str = "reject",
    selector: str = "round_robin",
    compress_over: int | None = None,
    compression: str = "zlib",
    split_batches: bool = False,
    local_transaction: Callable[..., Any] | str | None = None,
    hook: Any = None,
    trace: bool = False,
    wait_for_replicas_ms: int | None = None,
    force_clock: bool = False,
) -> PutResult:
    """Validate messages and append them to the commit log, exactly once per batch id."""
    expect_batch_id(batch_id)
    execute = local_transaction
    if isinstance(execute, str):
        execute = load_function("--local-transaction", execute)
    options = PutOptions(
        path=messages,
        format=format,
        batch_id=batch_id,
        on_bad=on_bad,
        selector=selector,
        compress_over=compress_over,
        compression=Codec(compression),
        split_batches=split_batches,
        hook=load_hook(hook),
        wait_for_replicas_ms=wait_for_replicas_ms,
    )
    if not force_clock:
        _expect_clock_near_log(context)
    if trace:
        expect_trace_topic(context.store.snapshot())
    counts = put_input(context, options)
    batch = counts.pop("batch_id")
    if execute is not None and counts["send_status"] != SendStatus.SEND_OK:
        counts |= roll_back_halves(context, batch, counts["first_offset"])
    elif execute is not None:
        counts |= run_local_transactions(context, batch, execute)
    if trace:
        # Trace last, so that a slow or failed trace cannot affect the messages.
        trace_batch(context, batch, counts["appended"], counts["already"])
    if trace or execute is not None:
        counts["next_offset"] = read_head(context.store.snapshot()).next_offset
    return PutResult(**counts)


def _expect_clock_near_log(context: JobContext) -> None:
    """Reject a fixed clock that is far ahead of the log, because store timestamps can never decrease again.

    The system clock is trusted, since a store may have been idle for a week. Other jobs accept any fixed clock, which
    they use to decide what is due.
    """
    now_ms, limit_seconds = context.fixed_now_ms, context.store.settings["clockAheadMaxSec"]
    if now_ms is None or not limit_seconds:
        return
    last_ms = read_head(context.store.snapshot()).last_store_timestamp
    if last_ms and now_ms - last_ms > limit_seconds * 1_000:
        raise BadInput(
            f"--now is {now_ms}, {duration(now_ms - last_ms)} ahead of the log's last message (stored at {last_ms}); "
            f"expected at most {limit_seconds} seconds (clockAheadMaxSec), because store timestamps never decrease. "
            "Nothing was written. Correct --now, or add --force-clock if it is intended.",
            code="CLOCK_AHEAD",
        )
