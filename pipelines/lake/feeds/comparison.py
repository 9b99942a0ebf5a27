"""Compare a feed's tables with the log."""

from collections.abc import Iterator
from dataclasses import dataclass

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import Command, StoreError
from commitlake.pipelines.lake.feeds.decisions.replay_plans import replay_plan
from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.loaded_messages import loaded_messages
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Round, is_selected
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset
from commitlake.pipelines.lake.feeds.planning.names import linked, resolved
from commitlake.pipelines.lake.feeds.planning.round_plan import plan_round
from commitlake.pipelines.lake.feeds.survey import surveyed
from commitlake.pipelines.lake.feeds.writing.merging import as_current, merged
from commitlake.pipelines.lake.feeds.writing.tables import changes_of, stored_plan
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.feed_directory import TableName, state_uri, table_uri
from commitlake.pipelines.lake.targets.resumption import decide, expect_accepted, find_in_log, rebuild_command
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot


@dataclass(frozen=True)
class TableComparison:
    """The outcome for one table: `counts` as for `row_counts`, but only of messages whose rows differ, or a `problem`."""

    uri: str
    counts: DataFrame | None = None
    problem: str | None = None


def compare_feed(store: OpenStore, uri: str) -> Iterator[TableComparison]:
    """Derive each table from the retained log, and count the rows per message. Stopped tables are left out.

    Raises:
        StoreError: If the feed cannot be compared until it is refreshed or rebuilt.
    """
    spark = target_session(store.spark)
    feed = Target(spark, state_uri(uri))
    state, definition = FeedState.of(feed), feed.definition
    assert definition is not None
    names = [
        name for name, each in state.tables.items() if each.is_written and not (each.stop or each.must_replay)
    ]
    tables = {
        name: Target(spark, table_uri(uri, name)) for name in names if is_selected(name, definition.tables)
    }
    snapshot = Snapshot(store)  # pinned after the tables, which must not be ahead of it
    log = FeedLog(snapshot, read_unverified_log_offsets(snapshot), definition)
    found = find_in_log(snapshot, log.offsets, feed, feed.position)
    if state.must_replay or expect_accepted(decide(found), snapshot, feed, uri).action == "rewind":
        remedy = Command.of("materialize", store.uri, "--to", uri)
        raise StoreError(
            f"{uri} has to be derived again. Run {remedy}.", code="TARGET_DIVERGED", remedy=remedy
        )
    for name, table in list(tables.items()):
        if not table.version.exists or table.foreign_changes():
            del tables[name]
            problem = f"another tool has changed {table.uri}. Run {rebuild_command(store.uri, uri)}"
            yield TableComparison(table.uri, problem=problem)
    yield from _compare_by_position(log, feed, tables)


def _compare_by_position(
    log: FeedLog, feed: Target, tables: dict[TableName, Target]
) -> Iterator[TableComparison]:
    spark, end = feed.spark, feed.position.offset
    # A running or interrupted round has advanced only some tables, so the comparison extends to its end for those.
    is_ahead = {name: table.position.offset > end for name, table in tables.items()}
    unfinished = Round.unfinished(Target(spark, feed.uri))
    for bound, part in ((end, False), (unfinished.end.offset if unfinished else None, True)):
        chosen = {name: table for name, table in tables.items() if is_ahead[name] == part}
        if bound is not None and chosen and all(table.position.offset <= bound for table in chosen.values()):
            yield from _compare(log, FeedState.of(feed), chosen, tables, bound)


def _compare(
    log: FeedLog, state: FeedState, chosen: dict[TableName, Target], tables: dict[TableName, Target], end: int
) -> Iterator[TableComparison]:
    definition, spark, start = log.definition, next(iter(chosen.values())).spark, log.offsets.min_offset
    with surveyed(log.snapshot, spark, definition, {start}, max(start, end), state.ids) as survey:
        events, stored = (
            resolved(survey.events, tables, state.exact_names, state.folded_names),
            {n: stored_plan(n, each, LOG_START) for n, each in tables.items()},
        )
        plans = {}
        for name, plan in stored.items():
            related = linked(events, [name])
            is_whole = related <= stored.keys() and all(
                log.has_all_of(stored[each].state) for each in related
            )
            position = Offset(tables[name].position.offset)
            plans[name] = TablePlan() if is_whole else replay_plan(plan, position, log, None)
        planned = plan_round(events, plans, definition.changes)
        compared = {name: plan for name, plan in planned.items() if name in chosen}
        rows = (each for plan in compared.values() for each in plan.rows)
        with loaded_messages(log.snapshot, spark, rows) as loaded:
            for name, plan in compared.items():
                messages = survey.messages_for(plan.rows, spark, loaded)
                yield TableComparison(chosen[name].uri, _differences(log, messages, plan, chosen[name].rows))


def _differences(log: FeedLog, messages: DataFrame, plan: TablePlan, rows: DataFrame) -> DataFrame:
    found = rows.select(OFFSET, F.lit(0).alias("expected"), F.lit(1).alias("found"))
    if (changes := changes_of(messages, plan, log.definition)) is not None:
        current = None if plan.base is None else as_current(rows, plan)
        kept = merged(changes, current, plan, FORMATS[log.definition.changes].change_order).where("is_kept")
        found = found.union(kept.select("offset", F.lit(1), F.lit(0)))
    counts = found.where(F.col(OFFSET) >= plan.start).groupBy(OFFSET).sum("expected", "found")
    # Erasing a row's last change also removes the row, although an earlier change remains.
    differs = "expected < found" if log.has_erasures else "expected != found"
    return counts.toDF(OFFSET, "expected", "found").where(differs).localCheckpoint()
