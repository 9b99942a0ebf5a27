"""The redrive operation: publish dead letters, or any other messages in the log, again."""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

from pyspark.sql import DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.retry.redrive import (
    PENDING_COLUMNS,
    PendingRedrive,
    count_repeats,
    default_redrive_id,
    not_redriven,
    plan_redrive,
)
from commitlake.pipelines.messaging.retry.redrive_order import Originals, in_key_order, oldest, order_warnings
from commitlake.pipelines.messaging.retry.redrive_selection import (
    Routing,
    ended_discards,
    listed,
    select_messages,
    still_parked,
    without_other_records,
)
from commitlake.pipelines.messaging.retry.redrive_topics import target_topics
from commitlake.pipelines.reading.query.predicate_warnings import warn_of_misses
from commitlake.pipelines.storage.log.backlog import FEW_COPIES, commit_copies
from commitlake.pipelines.storage.log.claims import Span
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topic_warnings import commit_topics
from commitlake.pipelines.storage.metadata.topics import Topics, plan_make_topics, read_topics
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.role import expect_master, expect_not_mirror
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read_only_sql import sql_errors
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, SUBSCRIPTIONS

ROUTES_LISTED = 50


@dataclass(frozen=True)
class RedriveResult(OperationResult):
    """The outcome of a redrive.

    Attributes:
        matched: Messages selected, including those skipped or already redriven.
        redriven: Messages appended; 0 in a dry run.
        already: Messages that an earlier run had redriven.
        skipped: Other records of the selected dead letters, such as their originals; discarded half messages whose
            transaction had in fact ended; and messages too large for their target.
        redrive_id: The id. The appended rows have the claim `redrive:ID`.
        other_groups: Consumer groups that did not fail on the messages but receive them too.
        selection: `message_id`, `topic`, `queue_id` and `target` of the selected messages, in log order.
    """

    matched: int
    redriven: int
    already: int
    skipped: int
    redrive_id: str
    other_groups: list[str]
    selection: DataFrame = field(metadata=PYTHON_ONLY, repr=False, compare=False)


def redrive(
    context: JobContext,
    where: str,
    *,
    all_groups: bool = False,
    group_only: bool = False,
    to_topic: str | None = None,
    redrive_id: str | None = None,
    limit: int | None = None,
    dry_run: bool = False,
) -> RedriveResult:
    """Publish dead letters, or any other messages in the log, again.

    A dead letter or a retry goes only to the group that failed on it, through that group's retry topic. Any other message
    returns to its topic. Messages that shared a queue keep their order, and a warning says if a key's order is in doubt.

    Idempotent: a dead letter or a discarded transaction is redriven once, however `where` selects it, and without its
    message's other records. Any other message is redriven once per redrive id.

    Args:
        where: A SQL predicate over the view `messages`, such as `topic = '%DLQ%shipping'`. It can also use
            `error`, a dead letter's last error, as in `error LIKE 'ConnectionError%'`.
        all_groups: Return dead letters and retries to their original topic, so that every group receives them again.
        group_only: Refuse the redrive if `where` also matches messages that no group has failed on.
        to_topic: Publish everything that `where` matches to this topic.
        redrive_id: The idempotency key. A new one redrives dead letters again. Default: derived from `where`, `group_only`
            and `to_topic`.
        limit: Redrive at most this many messages, those with the oldest originals first. The next call resumes after them.
        dry_run: Validate and report without writing.

    Raises:
        BadInput: If the predicate is invalid or matches pending messages, if a target topic is not writable, or if a dead
            letter's group does not exist.
    """
    routing = Routing(to_topic, all_groups, group_only)
    _validate(routing, redrive_id, limit)
    name = redrive_id or default_redrive_id(where, to_topic, group_only)
    with ExitStack() as cache:
        return _redrive(context, cache, where, routing, name, redrive_id is not None, limit, dry_run)


def _redrive(
    context: JobContext,
    cache: ExitStack,
    where: str,
    routing: Routing,
    name: str,
    has_own_id: bool,
    limit: int | None,
    dry_run: bool,
) -> RedriveResult:
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    expect_not_mirror(snapshot)
    with sql_errors():  # the predicate may fail on a value
        rows = select_messages(snapshot, where, f"redrive:{name}", routing, has_own_id)
        # The log is then searched only once. Unlike with a checkpoint, the result's `selection` outlives this cache.
        matched = _routes(_cached(cache, rows))
        if _count(matched) > FEW_COPIES:
            rows = in_bulk(rows)
        warn_of_misses(context, snapshot, where, bool(matched))
        _expect_groups(matched)
        rows, routes = _without_skipped(context, snapshot, rows, matched, routing)
        skipped = _count(matched) - _count(routes)
        pending, originals = _pending_in_order(snapshot, cache, rows, routes, keeps_all=limit is not None)
        count = sum(each.messages for each in originals)
        if limit is not None:
            rows = pending = oldest(pending, count, limit)
            routes, count = _routes(rows), min(count, limit)
        _expect_not_pending(snapshot, rows, routes)
    if routing.prefers_group and not routing.group_only:
        _expect_receivers(snapshot, routes, originals)
    topics, missing = target_topics(context.store.snapshot(), {route.target for route in routes})
    if not has_own_id:
        context.info(f"redrive id {name}")
    selected = _count(routes)
    if originals and (repeated := count_repeats(snapshot, pending, _spans(routes))):
        context.warn(
            f"{plural(repeated, 'message')} that another command has already redriven {'would' if dry_run else 'will'} "
            "reach the same consumers again. Commands that share a --redrive-id redrive each message once."
        )
    _warn_of_order(context, snapshot, originals, topics)
    redriven = oversized = new = 0
    if dry_run:
        _list_routes(context, routes)
        new = count
    elif originals:
        if missing:
            commit_topics(context, lambda snapshot: plan_make_topics(snapshot, missing))
        claims, version = sorted({route.claim for route in routes}), snapshot.transaction_version(COMMITLOG)
        chosen = PendingRedrive(
            pending, count, _spans(routes), claims, version, topics, context.store.settings
        )
        totals = commit_copies(
            context,
            lambda snapshot, backlog: plan_redrive(snapshot, chosen, context.now_ms, context.run_id, backlog),
            ("redriven", "oversized"),
        )
        redriven, oversized = totals["redriven"], totals["oversized"]
        new = redriven + oversized
    if oversized:
        context.warn(
            f"Skipped {plural(oversized, 'message')} that would exceed the segment size or the properties limit in the "
            "target topic. --all-groups returns them unchanged to their original topic, where every group receives them."
        )
    if already := selected - new:
        context.info(
            f"{plural(already, 'message was', 'messages were')} redriven before; a new --redrive-id sends them again"
        )
    others = _other_groups(snapshot, routes) if new > oversized and not routing.prefers_group else []
    if others:
        context.info(
            f"other groups {'would' if dry_run else 'will'} receive these messages too: {', '.join(others)}"
        )
    return RedriveResult(
        selected + skipped, redriven, already, skipped + oversized, name, others, listed(rows)
    )


def _validate(routing: Routing, redrive_id: str | None, limit: int | None) -> None:
    given = {
        "--all-groups": routing.all_groups,
        "--group-only": routing.group_only,
        "--to-topic": routing.to_topic is not None,
    }
    if len(flags := [flag for flag in given if given[flag]]) > 1:
        raise BadInput(f"{flags[0]} and {flags[1]} cannot be combined.", code="CONFLICTING_OPTIONS")
    if redrive_id is not None and not re.fullmatch(r"[\w.:@/+-]{1,200}", redrive_id):
        raise BadInput(
            f"--redrive-id is {redrive_id!r}; expected 1 to 200 letters, digits and _ . : @ / + -.",
            code="INVALID_OPTION",
        )
    if limit is not None and limit < 1:
        raise BadInput(f"--limit is {limit}; expected at least 1.", code="INVALID_OPTION")


def _cached(cache: ExitStack, rows: DataFrame) -> DataFrame:
    """Keep rows on the executors until the redrive ends."""
    cache.callback(rows.persist().unpersist)
    return rows


def _routes(rows: DataFrame) -> list[Row]:
    """Count the selected messages per source, original and target topic."""
    counts = rows.groupBy("topic", "group", "original_topic", "target", "claim").agg(
        F.count("*").alias("messages"),
        F.bool_or("is_parked").alias("has_parked"),
        F.bool_or("is_dead").alias("is_dead"),
        F.min("origin_offset").alias("first_origin"),
        F.min("source_offset").alias("first_source"),
        F.max("source_offset").alias("last_source"),
    )
    return sorted(counts.collect(), key=lambda route: (route.topic, route.target or ""))


def _list_routes(context: JobContext, routes: Sequence[Row]) -> None:
    counts = Counter[tuple[str, str]]()
    for route in routes:
        counts[route.topic, route.target] += route.messages
    for (topic, target), messages in [*counts.items()][:ROUTES_LISTED]:
        context.info(f"{plural(messages, 'message')} of {topic} would go to {target}")


def _count(routes: Sequence[Row]) -> int:
    return sum(route.messages for route in routes)


def _spans(routes: Sequence[Row]) -> list[Span]:
    """Return a range of offsets that covers the selected messages."""
    first = min((route.first_source for route in routes), default=0)
    return [(first, max((route.last_source for route in routes), default=0))]


def _without_skipped(
    context: JobContext, snapshot: Snapshot, rows: DataFrame, routes: list[Row], routing: Routing
) -> tuple[DataFrame, list[Row]]:
    """Exclude the selected records that would repeat a message, and return the remaining rows and routes."""
    if routing.to_topic is None and {route.is_dead for route in routes} == {True, False}:
        before, rows = _count(routes), without_other_records(rows)
        routes = _routes(rows)
        if others := before - _count(routes):
            context.warn(
                f"Skipping {plural(others, 'other record')} of the selected dead letters or discarded transactions, such "
                "as originals and retries. To publish an original again, select only its topic."
            )
    if any(route.topic == DISCARD_TOPIC for route in routes):
        rows, ended = _without_ended_transactions(context, snapshot, rows)
        routes = _routes(rows) if ended else routes
    return rows, routes


def _pending_in_order(
    snapshot: Snapshot, cache: ExitStack, rows: DataFrame, routes: Sequence[Row], keeps_all: bool
) -> tuple[DataFrame, list[Originals]]:
    """Return the selected messages that have yet to be redriven, with their queue and order.

    Args:
        keeps_all: Whether the caller needs other columns than PENDING_COLUMNS.
    """

    def keep(ordered: DataFrame) -> DataFrame:
        if _count(routes) <= FEW_COPIES:
            return ordered
        return _cached(cache, ordered if keeps_all else ordered.select(*PENDING_COLUMNS, "chosen_at"))

    spans, first_origin = _spans(routes), min((route.first_origin for route in routes), default=0)
    looked_up = {route.original_topic for route in routes if route.original_topic != route.topic}
    pending = not_redriven(snapshot, rows, spans) if routes else rows.limit(0)
    return in_key_order(
        snapshot, pending, read_topics(snapshot), looked_up, (first_origin, spans[0][1]), keep
    )


def _warn_of_order(
    context: JobContext, snapshot: Snapshot, originals: Sequence[Originals], targets: Topics
) -> None:
    reached = [each for each in originals if each.target in targets]  # a limit may leave others for later
    if not reached:
        return
    used = {topic for topic, _ in read_unverified_log_offsets(snapshot).next_queue_offsets}
    orderly = {name for name, config in read_groups(snapshot).items() if config.consume_message_orderly}
    for warning in order_warnings(reached, {**read_topics(snapshot), **targets}, used, orderly):
        context.warn(warning)


def _without_ended_transactions(
    context: JobContext, snapshot: Snapshot, rows: DataFrame
) -> tuple[DataFrame, int]:
    """Exclude transactional messages that a broker discarded although they were committed or rolled back.

    Warns about them, and returns the remaining rows and the number excluded.
    """
    ended = ended_discards(snapshot)
    counts: dict[bool, int] = dict(
        rows.join(ended, "source_offset").groupBy("is_committed").count().collect()
    )
    if not counts:
        return rows, 0
    total = sum(counts.values())
    context.warn(
        f"Skipping {plural(total, 'message')} in {DISCARD_TOPIC} whose transaction ended although the broker discarded "
        f"it: {counts.get(True, 0):,} committed and {counts.get(False, 0):,} rolled back."
    )
    return rows.join(ended, "source_offset", "left_anti"), total


def _expect_not_pending(snapshot: Snapshot, rows: DataFrame, routes: Sequence[Row]) -> None:
    if any(route.has_parked for route in routes) and (
        pending := still_parked(snapshot, rows).limit(3).collect()
    ):
        raise BadInput(
            "--where matches scheduled or half messages that are still pending, for example at physical offset "
            f"{', '.join(str(row.source_offset) for row in pending)}. They would be delivered twice: by "
            "this redrive, and again when they are due or committed. Change --where to exclude their topics.",
            code="REDRIVE_MATCHES_PENDING",
        )


def _expect_receivers(snapshot: Snapshot, routes: Sequence[Row], pending: Sequence[Originals]) -> None:
    """Raise BadInput if a message would count as redriven although no consumer can receive it."""
    targets, topics = {each.target for each in pending}, read_topics(snapshot)
    groups = {route.group for route in routes if route.target in targets and route.topic in topics} - {None}
    if groups and (missing := sorted(groups & deleted_groups(snapshot))):
        raise BadInput(
            f"Group {missing[0]!r} does not exist in this store, so nobody would receive its dead letters. Pass "
            "--all-groups to return them to their original topic, or --group-only to keep them for that group.",
            code="REDRIVE_GROUP_MISSING",
        )


def _expect_groups(routes: Sequence[Row]) -> None:
    for route in routes:
        if route.target is None:
            raise BadInput(
                f"--group-only applies to dead letters and retries, but --where also matches messages in {route.topic}. "
                "Add a condition such as topic = '%DLQ%GROUP'.",
                code="REDRIVE_GROUP_UNKNOWN",
            )


def _other_groups(snapshot: Snapshot, routes: Sequence[Row]) -> list[str]:
    """List the consumer groups that will receive redriven messages although they did not fail on them."""
    failed = [route for route in routes if route.group is not None]
    if not failed:
        return []
    # Imported groups have offsets but no subscriptions.
    offsets, subscriptions = (
        snapshot.read(table).select("group", "topic") for table in (CONSUMER_OFFSETS, SUBSCRIPTIONS)
    )
    consumers = offsets.union(subscriptions).where(F.col("topic").isin(*{route.target for route in failed}))
    return sorted(
        {
            group
            for group, topic in consumers.distinct().collect()
            if any(route.target == topic and route.group != group for route in failed)
        }
        - deleted_groups(snapshot)
    )
