"""The send_back operation: retry or dead-letter messages that a consumer group failed to process."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.loading import load_hook
from commitlake.pipelines.engine.runtime.caching import cached
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import (
    RequestSource,
    are_few_requests,
    describe_source,
    expect_all_found,
    expect_not_parked,
    read_requests,
    with_log_rows,
)
from commitlake.pipelines.messaging.inputs.stdin import spooled
from commitlake.pipelines.messaging.retry.failures import oversized_failures
from commitlake.pipelines.messaging.retry.hooks import SENT_BACK_METHOD, notify_sent_back
from commitlake.pipelines.messaging.retry.send_back import (
    REQUEST_COLUMNS,
    SENT_BACK_COUNTS,
    expect_sending_back,
    failures_of,
    group_config,
    plan_group,
    plan_group_topics,
)
from commitlake.pipelines.messaging.retry.send_back_plan import (
    FailedMessages,
    SendBackStep,
    SentMessages,
    plan_send_back,
)
from commitlake.pipelines.storage.log.append_ids import expect_batch_id
from commitlake.pipelines.storage.log.backlog import Backlog, commit_copies
from commitlake.pipelines.storage.log.claims import Span, joined_spans
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.rocketmq.properties import LONGEST
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.role import expect_master, expect_not_mirror
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import FAILURES

# The columns of a message's log row on which its send-back is decided.
_OF_THE_MESSAGE = ("source_offset", "segment", "topic", "queue_id", "reconsume_times")


@dataclass(frozen=True)
class SendBackResult(OperationResult):
    """The number of failed messages that `send_back` retried, dead-lettered, dropped or skipped.

    Attributes:
        sent_back: Messages scheduled for a retry.
        dead_lettered: Messages that became dead letters, including the oversized ones.
        dropped: Messages discarded because the group has no retry queues.
        oversized: Messages too large to retry. They are in the view `dead_letters`, but not in the dead-letter topic.
        already: Messages that an earlier run had sent back.
    """

    sent_back: int
    dead_lettered: int
    dropped: int
    oversized: int
    already: int


def send_back(
    context: JobContext,
    requests: RequestSource,
    *,
    group: str,
    batch_id: str | None = None,
    hook: Any = None,
    input_options: InputOptions | None = None,
) -> SendBackResult:
    """Retry or dead-letter messages that a consumer group failed to process outside `consume`.

    Idempotent: each message is sent back once per group, until the group's offsets are reset.

    Args:
        requests: A DataFrame, or one or more paths. Each row has `physical_offset` or `message_id`, and optionally
            `delay_level` (-1 for a dead letter), `max_reconsume_times` and `error`.
        group: The consumer group.
        batch_id: The `append_id` of the appended rows. Default: the run id.
        hook: An object, class or "MODULE:NAME". Its `consume_message_sent_back` method, or else its
            `consume_message_after`, is called for each message after the commit.
        input_options: How to parse request files.

    Raises:
        BadInput: If a request is invalid or names no consumable message, or if the retry topic is not writable.
    """
    expect_batch_id(batch_id)
    hook = load_hook(hook)
    with nullcontext(requests) if isinstance(requests, DataFrame) else spooled(context, requests) as source:
        rows = read_requests(context.spark, source, REQUEST_COLUMNS, input_options)
    return send_requests(context, group, rows, describe_source(requests), batch_id, hook)


def send_requests(
    context: JobContext,
    group: str,
    requests: DataFrame,
    named: str,
    batch_id: str | None = None,
    hook: Any = None,
) -> SendBackResult:
    """Retry or dead-letter the messages listed in a parsed request DataFrame. `named` labels it in errors."""
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    expect_not_mirror(snapshot)
    config = group_config(snapshot, group)
    expect_sending_back(snapshot, config)
    is_few = are_few_requests(context.spark, requests)
    with ExitStack() as cache:
        found = with_log_rows(snapshot, requests).select("request", *REQUEST_COLUMNS, *_OF_THE_MESSAGE)
        if not is_few:
            found = cached(cache, in_bulk(found))
        expect_all_found(found, named)
        expect_not_parked(found, named)
        context.commit(lambda snapshot: plan_group(snapshot, group))
        failures = failures_of(snapshot, found, config)
        if not is_few:
            failures = cached(cache, failures)
        requested, spans = _count_with_spans(failures)
        if not requested:
            return SendBackResult(0, 0, 0, 0, 0)
        if not snapshot.is_empty(FAILURES):  # oversized dead letters have no claim in the log
            failures = failures.join(oversized_failures(snapshot), list(FAILURES.key), "left_anti")
        # RocketMQ's broker calls consumeMessageAfter. Here no listener runs, so that method cannot mean anything else.
        method = SENT_BACK_METHOD if hasattr(hook, SENT_BACK_METHOD) else "consume_message_after"
        failed = FailedMessages(lambda _: failures, requested, spans)
        counts = commit_send_backs(context, config, failed, batch_id or context.run_id, hook, method)
    return SendBackResult(
        **counts, already=requested - counts["sent_back"] - counts["dead_lettered"] - counts["dropped"]
    )


def _count_with_spans(failures: DataFrame) -> tuple[int, list[Span]]:
    by_segment = failures.groupBy("segment").agg(F.count("*"), F.min("source_offset"), F.max("source_offset"))
    rows = by_segment.drop("segment").collect()
    return sum(row[0] for row in rows), joined_spans([row[1:] for row in rows])


def commit_send_backs(
    context: JobContext,
    group: SubscriptionGroupConfig,
    failed: FailedMessages,
    append_id: str,
    hook: Any,
    hook_method: str = SENT_BACK_METHOD,
    on_sent: Callable[[SentMessages, int], None] = lambda sent, count: None,
) -> dict[str, int]:
    """Append retries and dead letters for failed messages, and return the number of messages per outcome.

    Creates the group's retry and dead-letter topics first, and calls the user's hook after each commit.

    Args:
        on_sent: Receives the messages of each commit, and their number.
    """

    def plan(snapshot: Snapshot, backlog: Backlog | None) -> Plan[SendBackStep]:
        # Pinned before the log, so that a concurrent erasure makes this plan conflict.
        snapshot.version(FAILURES)
        return plan_send_back(snapshot, failed, group, context.now_ms, append_id, backlog)

    def report(step: SendBackStep) -> None:
        if step["oversized"]:
            context.warn(
                f"Group {group.group} cannot retry {plural(step['oversized'], 'oversized message')} (the first at "
                f"physical offset {step['first_oversized']}): a record holds at most "
                f"{context.store.settings.segment_bytes - BLANK_BYTES} bytes, and {LONGEST} bytes of properties. Such "
                "messages are listed in the view dead_letters and can be redriven."
            )
        if (sent := step["sent"]) is not None:
            on_sent(sent, step["sent_back"] + step["dead_lettered"])
            notify_sent_back(context.store.snapshot(), group.group, sent, hook, hook_method)

    if group.retry_queue_nums > 0:
        context.commit(lambda snapshot: plan_group_topics(snapshot, group))
    totals: Mapping[str, Any] = commit_copies(context, plan, SENT_BACK_COUNTS, report)
    if totals["dropped"]:
        context.warn(
            f"Dropped {plural(totals['dropped'], 'failed message')} because group {group.group} has no retry queues. "
            "See the table failures."
        )
    return {name: totals[name] for name in SENT_BACK_COUNTS}
