"""Delete the rows of erased messages from a feed's tables."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.model import table_json
from commitlake.pipelines.lake.feeds.model.events import RowEvent
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Problem
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.problems import UNSPLIT
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.feeds.summaries import as_events
from commitlake.pipelines.lake.feeds.survey import parse, summarize
from commitlake.pipelines.lake.feeds.writing.changes import typed_changes
from commitlake.pipelines.lake.feeds.writing.merging import as_current, identity
from commitlake.pipelines.lake.feeds.writing.tables import TABLE_PROPERTY, stored_state
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINS
from commitlake.pipelines.lake.targets.feed_directory import FEED_PROPERTY, state_uri, table_uri, table_uris
from commitlake.pipelines.lake.targets.locations import make_directory
from commitlake.pipelines.lake.targets.remainders import remainder_messages
from commitlake.pipelines.lake.targets.target import Target, TargetChange, change_target
from commitlake.pipelines.storage.store.sql_text import quoted_name


def fenced_tables(feed: Target) -> list[str]:
    """Return the locations of a feed's tables, after creating those that a running refresh is about to create.

    That refresh may have read the erased messages. It now conflicts, and reads the log again.
    """

    def create(change: TargetChange) -> None:
        if not change.target.version.exists and feed.definition is not None:
            make_directory(change.target.uri)
            change.define(
                feed.definition, feed.owner or "", t.StructType([t.StructField(OFFSET, t.LongType())])
            )
            change.commit()

    for name, entry in FeedState.of(feed).tables.items():
        if not (entry.is_written or entry.stop):
            change_target(feed.spark, table_uri(feed.uri.rpartition("/")[0], name), create)
    return table_uris(feed)


def mark_unsplit(feed_uri: str, table: Target, offset: int) -> None:
    """Record in a table and its feed that the table loses other people's rows of the erased message at `offset`."""

    def set_property(change: TargetChange, name: str, value: str) -> None:
        target = change.target
        assert target.definition is not None
        change.define(target.definition, target.owner or "", target.rows.schema, {name: value})
        change.commit()

    def in_table(change: TargetChange) -> list[Problem]:
        state = stored_state(change.target)
        assert state is not None
        state.report(Problem(UNSPLIT, Offset(offset)))
        set_property(change, TABLE_PROPERTY, table_json.to_json(state))
        return state.problems

    def in_feed(change: TargetChange) -> None:
        state = FeedState.of(change.target)
        for name, entry in state.tables.items():
            if table_uri(feed_uri, name) == table.uri:
                entry.problems += [each for each in found if each not in entry.problems]
        set_property(change, FEED_PROPERTY, state.to_json())

    found = change_target(table.spark, table.uri, in_table)
    change_target(table.spark, state_uri(feed_uri), in_feed)


def with_heirs(table: Target, offsets: DataFrame) -> DataFrame:
    """Add to the `physical_offset` of erased messages those of the rows that have kept a large value from one of them."""
    if table.definition is None or not table.definition.changes or ORIGINS not in table.rows.columns:
        return offsets
    origins = moved(table.rows, offsets.sparkSession).select(
        OFFSET, F.explode(F.map_values(ORIGINS)).alias("physical_offset")
    )
    heirs = origins.join(offsets, "physical_offset", "left_semi").select(OFFSET)
    return offsets.select("physical_offset").union(heirs).localCheckpoint()


def remaining_rows(table: Target, remainders: DataFrame, deleted: DataFrame) -> DataFrame | None:
    """Return those of the `deleted` rows that the remainders of their messages still have."""
    state, definition = stored_state(table), table.definition
    if state is None or definition is None or not TRAITS[definition.changes].batches_rows:
        return None
    messages = moved(remainder_messages(remainders), deleted.sparkSession).selectExpr(
        "physical_offset AS offset", "topic", "body_text AS text", "false AS may_be_copy", "'' AS queue"
    )
    own = deleted.select(F.col(OFFSET).alias("offset"))
    parsed = parse(messages.join(own, "offset", "left_semi"), definition.changes).localCheckpoint()
    events = [each for each in as_events(summarize(parsed, ()), definition) if isinstance(each, RowEvent)]
    plan = TablePlan(state, rows=[each for each in events if each.shape is not None])
    if not plan.rows:
        return None
    changes = typed_changes(parsed, plan, FORMATS[definition.changes], definition.time_zone or "UTC")
    stored = as_current(deleted.select(*map(quoted_name, table.rows.columns)), plan)

    def numbered(rows: DataFrame) -> DataFrame:
        """Number identical rows, so that each row of a remainder keeps one."""
        values = ", ".join(["offset", *identity(plan)])
        return rows.selectExpr(
            "*", f"struct({values}, row_number() OVER (PARTITION BY {values} ORDER BY offset)) AS copy"
        )

    written = numbered(changes.where("NOT is_deletion AND NOT is_skipped")).select(
        F.col("copy").alias("kept")
    )
    kept = numbered(stored).join(written, F.expr("copy <=> kept"), "left_semi")
    return kept.drop("copy").toDF(*table.rows.columns)
