"""The redrive operation: give failed messages another attempt now, or publish any messages in the log again."""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

from pyspark.sql import DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.retry.redrive import (
    EVERY_ORIGIN,
    PENDING_COLUMNS,
    PendingRedrive,
    RedriveSelection,
    RedriveStep,
    count_repeats,
    default_redrive_id,
    not_redriven,
    plan_redrive,
    without_cancelled,
)
from commitlake.pipelines.messaging.retry.redrive_messages import (
    one_per_message,
    read_retries,
    with_deliveries,
    with_final_failures,
    without_brokers_repeats,
)
from commitlake.pipelines.messaging.retry.redrive_order import Originals, in_key_order, oldest, order_warnings
from commitlake.pipelines.messaging.retry.redrive_retries import (
    PendingRetries,
    end_replaced_retries,
    plan_attempts_now,
)
from commitlake.pipelines.messaging.retry.redrive_selection import (
    RedriveSource,
    Routing,
    ended_discards,
    listed,
)
from commitlake.pipelines.messaging.retry.redrive_topics import target_topics
from commitlake.pipelines.reading.query.predicate_warnings import warn_of_misses
from commitlake.pipelines.storage.encodings.retry_positions import is_position_row
from commitlake.pipelines.storage.log.backlog import FEW_COPIES, commit_copies
from commitlake.pipelines.storage.log.claims import Span
from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.metadata.topic_warnings import commit_topics
from commitlake.pipelines.storage.metadata.topics import Topics, plan_make_topics, read_topics
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, DISCARD_TOPIC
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
        matched: Messages selected: the sum of the four other counts, or of what they would be in a dry run. A message
            that goes to several groups counts for each.
        redriven: Copies appended; 0 in a dry run.
        hurried: Pending retries that were made due now; 0 in a dry run.
        already: Messages that an earlier run had redriven.
        skipped: Messages left alone, such as consumed, waiting, scheduled and cancelled ones; discarded half messages whose
            transaction had in fact ended; and messages too large for their target.
        redrive_id: The id. The appended rows have the claim `redrive:ID`.
        other_groups: Consumer groups that did not fail on the messages but receive them too.
        selection: `message_id`, `topic`, `queue_id` and `target` of the records selected for a copy, in log order.
    """

    matched: int
    redriven: int
    hurried: int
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
    """Give failed messages another attempt now, or publish any messages in the log again.

    `where` matches rows, and the redrive acts on their messages. A message gets one copy, with the usual retries, in each
    group in which it is a dead letter or was dropped. If its retry is pending, that retry becomes due now instead. A matched
    retry or dead letter selects its message only in its own group. A discarded transaction returns to its topic. Other
    messages need `all_groups` or `to_topic`. Scheduled and cancelled messages and open transactions are always left alone.

    Messages that shared a queue keep their order, and a warning says if a key's order is in doubt.

    Idempotent: a dead letter, a dropped message or a discarded transaction is redriven once, however `where` selects it.
    Any other message is published once per redrive id.

    Args:
        where: A SQL predicate over the view `messages`, such as `topic = '%DLQ%shipping'`. It can also use
            `error`, a dead letter's last error, as in `error LIKE 'ConnectionError%'`.
        all_groups: Publish one copy of each message, even a consumed one, to its original topic, where every group
            receives it. The copy replaces a retry in its backoff.
        group_only: Refuse the redrive if `where` also matches messages that no group has failed on. A matched retry
            that its group has consumed goes to that group again.
        to_topic: Publish one copy of each message, even a consumed one, to this topic.
        redrive_id: The idempotency key. A new one redrives dead letters again. Default: derived from `where`, `group_only`
            and `to_topic`.
        limit: Redrive at most this many messages, those with the oldest originals first. The next call resumes after them.
        dry_run: Validate and report without writing.

    Raises:
        BadInput: If the predicate is invalid, if a target topic is not writable, or if a dead letter's group does not exist.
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
        source = RedriveSource(snapshot, f"redrive:{name}", routing, has_own_id)
        matched = source.matching(where)
        # The predicate is then evaluated only once. Unlike with a checkpoint, the result's `selection` outlives this cache.
        routes = _routes(_cached(cache, matched))
        if _count(routes) > FEW_COPIES:
            matched = in_bulk(matched)
        warn_of_misses(context, snapshot, where, bool(routes))
        _expect_groups(routes)
        retries = PendingRetries()
        if routes and routing.prefers_group:
            retries = PendingRetries.of(snapshot, matched, context.now_ms, partial(_cached, cache))
        rows, routes = _to_copy(context, source, cache, matched, routes, retries)
        skipped = 0 if rows is matched else _count_left_alone(matched, rows, retries)
        pending, originals = _pending_in_order(snapshot, cache, rows, routes, keeps_all=limit is not None)
        count = sum(each.messages for each in originals)
        if limit is not None:
            rows = pending = oldest(pending, count, limit)
            routes, count = _routes(rows), min(count, limit)
            retries = retries.first(limit - count)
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
    redriven = oversized = cancelled = new = 0
    if dry_run:
        _list_routes(context, routes)
        new = count
    elif originals:
        if missing:
            commit_topics(context, lambda snapshot: plan_make_topics(snapshot, missing))
        claims, version = sorted({route.claim for route in routes}), snapshot.transaction_version(COMMITLOG)
        copies = PendingRedrive(
            pending, count, _spans(routes), context.store.settings, claims, version, topics
        )
        totals = _commit(context, copies)
        redriven, oversized, cancelled = totals["redriven"], totals["oversized"], totals["cancelled"]
        new = redriven + oversized + cancelled
    if routes and not (dry_run or routing.prefers_group):
        _end_retries(context, cache, source, routes)
    hurried = _hurry(context, retries, dry_run)
    if skipped:
        _explain_skipped(context, skipped, routing, is_all=not (selected or retries.count))
    if oversized:
        context.warn(
            f"Skipped {plural(oversized, 'message')} that would exceed the segment size or the properties limit in the "
            "target topic. --all-groups returns them unchanged to their original topic, where every group receives them."
        )
    if already := selected - new:
        context.info(
            f"{plural(already, 'message was', 'messages were')} redriven before; a new --redrive-id sends them again"
        )
    others = (
        _other_groups(snapshot, routes) if new > oversized + cancelled and not routing.prefers_group else []
    )
    if others:
        context.info(
            f"other groups {'would' if dry_run else 'will'} receive these messages too: {', '.join(others)}"
        )
    total = selected + retries.count + skipped
    skipped += oversized + cancelled + (0 if dry_run else retries.count - hurried)
    return RedriveResult(total, redriven, hurried, already, skipped, name, others, listed(rows))


def _commit(context: JobContext, chosen: RedriveSelection) -> RedriveStep:
    return commit_copies(
        context,
        lambda snapshot, backlog: plan_redrive(snapshot, chosen, context.now_ms, context.run_id, backlog),
        ("redriven", "oversized", "cancelled"),
    )


def _end_retries(context: JobContext, cache: ExitStack, source: RedriveSource, routes: Sequence[Row]) -> None:
    targets = {route.target for route in routes}
    if ended := end_replaced_retries(context, source.claim, targets, _spans(routes), partial(_cached, cache)):
        context.info(
            f"ended {plural(ended, 'pending retry', 'pending retries')}, because the group gets the copy instead"
        )


def _hurry(context: JobContext, retries: PendingRetries, dry_run: bool) -> int:
    """Make pending retries due now. Returns their number, without those that another job has delivered meanwhile."""
    if dry_run:
        if retries.count:
            context.info(f"{plural(retries.count, 'pending retry', 'pending retries')} would become due now")
        return 0
    for group in sorted({row.group for row in retries.in_place}):
        context.commit(
            partial(plan_attempts_now, group=group, retries=retries.in_place, now_ms=context.now_ms)
        )
    return len(retries.in_place) + (
        0 if retries.parked is None else _commit(context, retries.parked)["redriven"]
    )


def _explain_skipped(context: JobContext, skipped: int, routing: Routing, is_all: bool) -> None:
    """Say why matched messages were left alone. That is a warning if the redrive does nothing else."""
    reason = "Scheduled and cancelled messages, and open or rolled-back transactions, are not published."
    if routing.prefers_group:
        reason = (
            "Without --all-groups or --to-topic, a redrive acts only on dead letters, dropped messages, pending retries "
            "and discarded transactions. Scheduled and cancelled messages are never redriven."
        )
    (context.warn if is_all else context.info)(f"Skipping {plural(skipped, 'message')}. {reason}")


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
        F.bool_or(F.expr("NOT has_lineage AND (is_dead OR `group` IS NOT NULL)")).alias("has_unlinked"),
        F.min("origin_offset").alias("first_origin"),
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
    """Return a range of offsets that covers the selected records and their originals."""
    first = min((route.first_origin for route in routes), default=0)
    return [(first, max((route.last_source for route in routes), default=0))]


def _to_copy(
    context: JobContext,
    source: RedriveSource,
    cache: ExitStack,
    matched: DataFrame,
    routes: list[Row],
    retries: PendingRetries,
) -> tuple[DataFrame, list[Row]]:
    """Choose the records to copy, one per message and target, and return them with their routes.

    Each step runs only if it can apply, so distinct dead letters are not shuffled, and the result is then `matched` itself.
    """
    snapshot, rows, spans = source.snapshot, matched, _spans(routes)
    if not source.routing.prefers_group:
        if any(route.has_parked for route in routes):
            rows = with_deliveries(source, rows)
        if any(route.has_unlinked for route in routes) and not all(route.is_dead for route in routes):
            rows = without_brokers_repeats(rows)
    elif not all(route.is_dead for route in routes):
        rows, spans = with_final_failures(source, matched), [*EVERY_ORIGIN]
        if source.routing.group_only:
            rows = rows.unionByName(read_retries(source, matched))
    if retries.messages is not None:
        rows = rows.join(retries.messages, ["origin_offset", "group"], "left_anti")
    if any(route.topic == DISCARD_TOPIC for route in routes):
        rows = _without_ended_transactions(context, snapshot, rows)
    if (rows := without_cancelled(snapshot, rows, spans)) is not matched:
        routes = _routes(_cached(cache, rows))
    narrowed = _without_broadcasts(context, snapshot, rows, routes) if source.routing.prefers_group else rows
    if _count(routes) > 1 and rows.select("origin_offset").distinct().count() < _count(routes):
        narrowed = one_per_message(snapshot, narrowed)
    return (rows, routes) if narrowed is rows else (narrowed, _routes(_cached(cache, narrowed)))


def _without_broadcasts(
    context: JobContext, snapshot: Snapshot, rows: DataFrame, routes: Sequence[Row]
) -> DataFrame:
    """Exclude, with a warning, the messages that broadcasting groups have dropped."""
    dropping = {
        route.group for route in routes if route.group and not route.topic.startswith(DEAD_LETTER_PREFIX)
    }
    offsets = (row for group in dropping for row in snapshot.rows(CONSUMER_OFFSETS, group=group))
    groups = sorted({row.group for row in offsets if row.client_id and not is_position_row(row)})
    for group in groups:
        context.warn(
            f"Group {group} broadcasts and reads no retry queue, so its dropped messages cannot be redriven to it alone. "
            "--all-groups publishes them again, to every client of every group."
        )
    is_dropped = F.col("group").isin(*groups) & ~F.col("topic").startswith(DEAD_LETTER_PREFIX)
    return rows.where(F.col("group").isNull() | ~is_dropped) if groups else rows


def _count_left_alone(matched: DataFrame, copied: DataFrame, retries: PendingRetries) -> int:
    """Count the matched messages that get neither a copy nor an earlier retry."""
    left = matched.select("origin_offset").subtract(copied.select("origin_offset"))
    return (
        left if retries.messages is None else left.join(retries.messages, "origin_offset", "left_anti")
    ).count()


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

    spans = _spans(routes)
    looked_up = {route.original_topic for route in routes if route.original_topic != route.topic}
    pending = not_redriven(snapshot, rows, spans) if routes else rows.limit(0)
    return in_key_order(snapshot, pending, read_topics(snapshot), looked_up, spans[0], keep)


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


def _without_ended_transactions(context: JobContext, snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Exclude, with a warning, the messages that a broker discarded although they were committed or rolled back."""
    ended = ended_discards(snapshot)
    counts: dict[bool, int] = dict(
        rows.join(ended, "source_offset").groupBy("is_committed").count().collect()
    )
    if not counts:
        return rows
    total = sum(counts.values())
    context.warn(
        f"Skipping {plural(total, 'message')} in {DISCARD_TOPIC} whose transaction ended although the broker discarded "
        f"it: {counts.get(True, 0):,} committed and {counts.get(False, 0):,} rolled back."
    )
    return rows.join(ended, "source_offset", "left_anti")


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
