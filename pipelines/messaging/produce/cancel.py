"""The cancel operation: stop the further calls of messages, selected by unique key or by a condition."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.produce.cancel_keys import cancel_keys
from commitlake.pipelines.messaging.produce.cancel_where import cancel_matching, expect_group
from commitlake.pipelines.messaging.produce.put_input import expect_accepts_puts
from commitlake.pipelines.messaging.produce.send_status import SendStatus, await_replicas
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, OperationResult
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class CancelResult(OperationResult):
    """The outcome of cancelling messages.

    Attributes:
        cancelled: Messages that this run has cancelled in at least one group; 0 in a dry run. Another group may have
            consumed such a message, and a running one may have called it while this run was under way.
        unmatched: Keys that cancelled no message. A warning gives the state of the first five, such as `consumed`.
        send_status: As in the result of `put_messages`.
        unknown: With keys: the unmatched ones for which the topic has no message, unless it is unique and so holds
            them. The command then exits with status 1.
        matched: With `where`: the messages that it matched, including finished and already cancelled ones.
        too_late: With `where`: the matched messages that a group has already consumed, or whose state is `unknown`.
    """

    cancelled: int
    unmatched: int
    send_status: str
    unknown: int | None = field(default=None, metadata=OMIT_IF_NONE)
    matched: int | None = field(default=None, metadata=OMIT_IF_NONE)
    too_late: int | None = field(default=None, metadata=OMIT_IF_NONE)


def cancel(
    context: JobContext,
    topic: str | None = None,
    unique_keys: str | Sequence[str] | None = None,
    *,
    where: str | None = None,
    group: str | None = None,
    all_groups: bool = False,
    dry_run: bool = False,
) -> CancelResult:
    """Cancel messages by unique key or by a condition, so that no further listener call begins.

    It applies to scheduled, waiting, retrying and redriven messages, open transactions, and dead letters, which are then
    not redriven. Running consumers obey within five seconds, and the view `message_states` shows whether a call came
    first. A cancellation cannot be undone. It is safe to repeat, and to run concurrently with other jobs.

    To cancel keys from a file or DataFrame, put rows with `topic` and `cancel_unique_key`.

    Args:
        topic: The topic to which the messages were sent. Optional with `where`.
        unique_keys: One or more values of `unique_key`, as `send` returns it. They are cancelled in every group. A unique
            topic also holds each key for its window, so that a later put stores its row as cancelled.
        where: Instead of keys, a SQL predicate over the view `message_states`, such as `properties['tenant'] = 'acme'`.
            It needs `group` or `all_groups`, and is not stored.
        group: Cancel the matches of `where` only in this consumer group.
        all_groups: Cancel them in every group, including future ones. If `where` uses `group`, `state`, `attempts`,
            `error`, `detail` or the due time, it applies only to the groups whose rows it matches. A message that has
            not reached its topic is still cancelled in every group, unless `where` uses `group`.
        dry_run: Count the matches of `where`, and cancel nothing.

    Raises:
        BadInput: If the topic or group does not exist, the predicate is invalid or not deterministic, or the store does
            not accept puts.
        StoreError: If a message with one of the keys may still be in an inbox, and the topic is not unique. Use
            `Producer.cancel` for such a message.
    """
    if where is None:
        return _cancel_keys(context, *_validate_keys(topic, unique_keys, group, dry_run))
    _validate_where(where, unique_keys, group, all_groups)
    snapshot = _checked_snapshot(context, topic)
    if group is not None:
        expect_group(snapshot, group)
    counts = cancel_matching(context, where, topic, group, dry_run)
    status = _await_replicas(context, counts.end_offset)
    return CancelResult(counts.cancelled, 0, status, matched=counts.matched, too_late=counts.too_late)


def _validate_keys(
    topic: str | None, unique_keys: str | Sequence[str] | None, group: str | None, dry_run: bool
) -> tuple[str, list[str]]:
    """Return the topic and the distinct keys."""
    if topic is None or unique_keys is None:
        raise BadInput("Pass --topic and one or more unique keys, or --where.", code="MISSING_OPTION")
    if group is not None or dry_run:
        raise BadInput(
            f"{'--dry-run' if dry_run else '--group'} cannot be combined with unique keys. Name the keys in --where "
            "instead, as in \"unique_key IN ('a', 'b')\".",
            code="CONFLICTING_OPTIONS",
        )
    keys = list(unique_keys) if isinstance(unique_keys, list | tuple | set) else [unique_keys]
    if not keys or not all(isinstance(key, str) and key for key in keys):
        raise BadInput(
            f"unique_keys is {unique_keys!r}; expected one or more non-empty strings.", code="INVALID_OPTION"
        )
    return topic, [str(key) for key in dict.fromkeys(keys)]


def _validate_where(where: object, unique_keys: object, group: str | None, all_groups: bool) -> None:
    if not isinstance(where, str):
        raise BadInput(f"--where is {where!r}; expected a SQL predicate as text.", code="INVALID_OPTION")
    if unique_keys is not None:
        raise BadInput(
            "--where cannot be combined with unique keys. Add them to it, as in \"AND unique_key IN ('a', 'b')\".",
            code="CONFLICTING_OPTIONS",
        )
    if group is not None and all_groups:
        raise BadInput("--group and --all-groups cannot be combined.", code="CONFLICTING_OPTIONS")
    if group is None and not all_groups:
        raise BadInput("--where needs --group or --all-groups.", code="MISSING_OPTION")


def _checked_snapshot(context: JobContext, topic: str | None) -> Snapshot:
    snapshot = context.store.snapshot()
    expect_accepts_puts(snapshot)
    if topic is not None:
        expect_topic(snapshot, topic)
    return snapshot


def _await_replicas(context: JobContext, end: int | None) -> str:
    return str(SendStatus.SEND_OK if end is None else await_replicas(context, lambda: end, None))


def _cancel_keys(context: JobContext, topic: str, keys: Sequence[str]) -> CancelResult:
    _checked_snapshot(context, topic)
    counts = cancel_keys(context, topic, keys)
    status = _await_replicas(context, counts.end_offset)
    return CancelResult(counts.cancelled, counts.unmatched, status, counts.unknown)
