"""The wait_consumed operation: check a put's messages whenever the store has changed, until none is open."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from commitlake.pipelines.errors import BadInput, is_missing_file
from commitlake.pipelines.messaging.produce.receipts import Receipt
from commitlake.pipelines.storage.log.append_ids import expect_batch_id
from commitlake.pipelines.storage.rocketmq.names import group_name_violation
from commitlake.pipelines.storage.store.change_signal import begin_cycle
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_id import shared_log_id
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.workflows.wait.check import WATCHED_TABLES, check_consumed
from commitlake.pipelines.workflows.wait.outcomes import WaitError, WaitResult, expect_no_failure

POLL_SECONDS = 2.0
# A busy store changes all the time, so the pause after a check is this multiple of the check's duration.
PAUSE_FACTOR = 2


def wait_consumed(
    context: JobContext,
    group: str,
    receipt: str | None = None,
    *,
    batch_id: str | None = None,
    topic: str | Sequence[str] = (),
    timeout: float | None = None,
    no_wait: bool = False,
    allow_dead_letters: bool = False,
) -> WaitResult:
    """Wait until a consumer group is done with all messages of a put's input, including those of earlier attempts.

    A message is done once the group has consumed it, or if it was filtered out, skipped, cancelled, rolled back or
    erased. The wait only reads the store, so a cycle or consumer must run elsewhere.

    Args:
        group: The consumer group.
        receipt: The `receipt` of a put, a send or a sink. For a directory, Delta table or stream, it also covers the
            retained messages of all earlier runs.
        batch_id: Instead of a receipt, the batch id under which files, a table or a DataFrame were put.
        topic: Wait until the group has subscribed to these topics, and count the messages of other topics as done.
            By default, the wait covers the topics that the group reads, as soon as the input has a message in one.
        timeout: The most seconds to wait. Default: no limit.
        no_wait: Check once, and return even if messages are open.
        allow_dead_letters: Count dead letters, dropped messages and discarded transactions in `failed`, and keep
            waiting for the other messages.

    Raises:
        BadInput: If the receipt or batch id is not one of this store.
        WaitError: If a message has failed (`MESSAGES_FAILED`), or the time is up (`WAIT_TIMEOUT`).
    """
    _expect_options(group, receipt, batch_id, timeout, no_wait)
    log_id = shared_log_id(context.store.snapshot())
    wanted = Receipt(batch_id or "") if receipt is None else Receipt.parse(receipt, log_id)
    reported = None
    check = partial(
        check_consumed, group=group, receipt=wanted, topics=[topic] if isinstance(topic, str) else topic
    )
    for result in _checks(context, check, math.inf if timeout is None else timeout):
        expect_no_failure(result, context.store.uri, group, allow_dead_letters)
        if result.waiting_for is not None and result.waiting_for != reported:
            context.info(reported := result.waiting_for)
        if no_wait or not result.open:
            return result
    raise WaitError(
        f"Group {group} is not done after {timeout:g} s. {result.waiting_for}",
        result,
        code="WAIT_TIMEOUT",
    )


def _checks(
    context: JobContext, check: Callable[[Snapshot], WaitResult], timeout: float
) -> Iterator[WaitResult]:
    """Yield a first check, and another one after each change of the store, until a check has begun after the timeout."""
    deadline, checked = time.monotonic() + timeout, None
    while True:
        began = time.monotonic()
        snapshot, versions = _latest(context)
        if versions != checked:
            try:
                result = check(snapshot)
            except Exception as failure:
                if is_missing_file(failure) and _latest(context)[1] != versions:
                    continue  # an erasure or retention has just deleted the file
                raise
            checked = versions
            yield result
        now = time.monotonic()
        if began >= deadline:
            return
        time.sleep(max(min(max(POLL_SECONDS, PAUSE_FACTOR * (now - began)), deadline - now), 0))


def _latest(context: JobContext) -> tuple[Snapshot, list[tuple[str, int, int]]]:
    begin_cycle(context.store)
    snapshot = context.store.snapshot()
    return snapshot, [snapshot.identity(table) for table in WATCHED_TABLES]


def _expect_options(
    group: str, receipt: str | None, batch_id: str | None, timeout: float | None, no_wait: bool
) -> None:
    if receipt is None and batch_id is None:
        raise BadInput("Name the put with --receipt or --batch-id.", code="MISSING_OPTION")
    if receipt is not None and batch_id is not None:
        raise BadInput("Pass either --receipt or --batch-id, not both.", code="CONFLICTING_OPTIONS")
    if no_wait and timeout is not None:
        raise BadInput("Pass either --no-wait or --timeout, not both.", code="CONFLICTING_OPTIONS")
    if timeout is not None and not (isinstance(timeout, int | float) and timeout >= 0):
        raise BadInput(f"--timeout is {timeout!r}; expected a number of seconds.", code="INVALID_OPTION")
    if violation := group_name_violation(group):
        raise BadInput(f"--group is invalid: {violation}.", code="INVALID_OPTION")
    expect_batch_id(batch_id)
