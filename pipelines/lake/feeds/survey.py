"""Parse a range of a feed's messages once, and summarize it as events."""

import hashlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, reduce
from typing import Any

from pyspark import StorageLevel
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import has_one_partition
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.lake.feeds import canal, debezium, formats
from commitlake.pipelines.lake.feeds.events import (
    Event,
    RowEvent,
    Span,
    StatementEvent,
    UnreadableEvent,
)
from commitlake.pipelines.lake.feeds.formats import FeedFormat
from commitlake.pipelines.lake.feeds.mysql_ddl import OpaqueChange, TruncateTable, parse_ddl
from commitlake.pipelines.lake.feeds.mysql_tokens import MysqlSyntaxError
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION
from commitlake.pipelines.lake.targets.originals import with_original_versions
from commitlake.pipelines.lake.targets.remainders import remainder_messages, valid_remainders
from commitlake.pipelines.lake.targets.rows import VERSION_SQL
from commitlake.pipelines.storage.body_schemas.names import MESSAGE
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.rocketmq.published import PUBLISHED_BY
from commitlake.pipelines.storage.rocketmq.redaction import is_erased
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.schemas import COMMITLOG

FORMATS: Mapping[str, FeedFormat] = {"canal": canal, "debezium": debezium}

_GROUPED = (
    "topic", "kind", "database", "namespace", "table", "source", "shape", "key", "shape_id", "statement", "log_name",
    "is_read", "has_positions",
)  # fmt: skip
_RESENT = f"coalesce(properties['{PUBLISHED_BY}'], properties['ORIGIN_MESSAGE_ID'])"
_MAY_BE_COPY = f"purpose <=> 'redrive' OR {_RESENT} IS NOT NULL"


@dataclass(frozen=True)
class Survey:
    """The parsed messages of a range, which stay cached, and their events."""

    parsed: DataFrame
    events: Sequence[Event]


@contextmanager
def surveyed(
    snapshot: Snapshot,
    spark: SparkSession,
    changes: str,
    topics: Sequence[str],
    starts: Collection[int],
    end: int,
) -> Iterator[Survey]:
    """Survey the messages from the least of `starts` up to `end`. No event spans one of `starts`."""
    messages = _messages(snapshot, topics, min(starts), end)
    with _cached(spark, changes, messages) as parsed:
        groups = summarize(parsed, starts)
        resent = sorted({each["topic"] for each in groups if each["may_be_copy"]})
        if not resent:
            yield _survey(snapshot, parsed, changes, groups, topics, starts, end)
            return
    with _cached(spark, changes, _without_copies(snapshot, messages, resent)) as parsed:
        yield _survey(snapshot, parsed, changes, summarize(parsed, starts), topics, starts, end)


def _survey(
    snapshot: Snapshot,
    parsed: DataFrame,
    changes: str,
    groups: Sequence[Mapping[str, Any]],
    topics: Sequence[str],
    starts: Collection[int],
    end: int,
) -> Survey:
    events = as_events(groups, changes)
    offsets, positions = dividers(events)
    if offsets or positions:
        events = as_events(summarize(parsed, {*starts, *offsets}, positions), changes)
    for hole in holes_of_log(snapshot):
        if min(starts) <= hole.from_offset < end:
            events += [UnreadableEvent(topic, Span(*[hole.from_offset] * 4)) for topic in topics]
    return Survey(parsed, events)


def _messages(snapshot: Snapshot, topics: Sequence[str], start: int, end: int) -> DataFrame:
    """Return the view `messages` for a range, in which the remainders of erased messages take their places."""
    within, is_listed = between("physical_offset", start, end - 1), F.col("topic").isin(*topics)
    log = snapshot.read(COMMITLOG, within).where(is_listed & has_queue_entry())
    messages = ViewReader(snapshot, {COMMITLOG.name: log}).with_payload("messages")
    if (remainders := valid_remainders(snapshot, within)) is None:
        return messages
    kept = remainders.join(log.where(is_erased()).select(*IDENTITY), list(IDENTITY), "left_semi")
    return messages.unionByName(remainder_messages(kept))


def _without_copies(snapshot: Snapshot, messages: DataFrame, topics: Sequence[str]) -> DataFrame:
    """Leave out the messages that were sent again. Their originals have been applied, or are older than the feed."""
    frames = []
    for topic in topics:
        wrapped = messages.where(F.col("topic") == topic).select(F.struct("*").alias(MESSAGE))
        versions = wrapped.selectExpr(f"{MESSAGE}.physical_offset AS {OFFSET}", f"{VERSION_SQL} AS {VERSION}")
        frames.append(with_original_versions(snapshot, topic, wrapped, versions))
    copies = reduce(DataFrame.union, frames).where(F.col(VERSION) < F.col(OFFSET))
    return messages.join(
        copies.select(F.col(OFFSET).alias("physical_offset")), "physical_offset", "left_anti"
    )


@contextmanager
def _cached(spark: SparkSession, changes: str, messages: DataFrame) -> Iterator[DataFrame]:
    texts = moved(messages, spark).selectExpr(
        "physical_offset AS offset",
        "topic",
        "body_text AS text",
        "properties['KEYS'] AS keys",
        f"{_MAY_BE_COPY} AS may_be_copy",
    )
    parsed = parse(texts, changes)
    # Sorted, so that the query of one table skips the cached batches of the others.
    parsed = parsed.coalesce(1) if has_one_partition(spark) else parsed.sortWithinPartitions("table")
    parsed.persist(StorageLevel.MEMORY_AND_DISK_DESER)
    try:
        yield parsed
    finally:
        parsed.unpersist()


def parse(texts: DataFrame, changes: str) -> DataFrame:
    """Parse messages in a format, and add `shape_id`."""
    return FORMATS[changes].parse(texts).selectExpr("*", "xxhash64(source, shape, key) AS shape_id")


def summarize(
    parsed: DataFrame, offsets: Collection[int], positions: Collection[int] = ()
) -> list[dict[str, Any]]:
    """Collect one row per statement, and per table and shape between the given offsets and positions."""

    def interval(column: str, bounds: Collection[int], suffix: str) -> str:
        passed = (
            f"filter(array({', '.join(f'{each}{suffix}' for each in bounds)}), bound -> {column} >= bound)"
        )
        return f"size({passed})" if bounds else "0"

    single = f"""CASE WHEN kind IN ('{formats.STATEMENT}', '{formats.TRUNCATE}') THEN offset
        WHEN kind = '{formats.SNAPSHOT}' THEN place END"""
    parts = (single, interval("offset", sorted(offsets)[1:], "L"), interval("place", positions, "BD"))
    rows = parsed.where("kind IS NOT NULL").selectExpr(
        "*", *(f"{each} AS part{n}" for n, each in enumerate(parts))
    )
    aggregates = [
        *(
            f"{name}({column}) AS {name}_{column}"
            for column in ("offset", "place", "time_ms")
            for name in ("min", "max")
        ),
        *(f"bool_or({column}) AS {column}" for column in ("has_placeholders", "may_be_copy")),
        "count(*) AS messages",
    ]
    groups = rows.groupBy(*_GROUPED, "part0", "part1", "part2").agg(*map(F.expr, aggregates))
    return [row.asDict() for row in groups.collect()]


def as_events(groups: Sequence[Mapping[str, Any]], changes: str) -> list[Event]:
    """Convert the result of `summarize`."""
    shape, events = cache(FORMATS[changes].shape), list[Event]()
    for group in groups:
        bounds = (f"{name}_{column}" for column in ("offset", "place", "time_ms") for name in ("min", "max"))
        topic, kind, span = group["topic"], group["kind"], Span(*(int(group[name] or 0) for name in bounds))
        table = tuple(part for part in (group["database"], group["namespace"], group["table"]) if part)
        if kind == formats.STATEMENT:
            events.append(_statement(group, span))
        elif kind == formats.TRUNCATE:
            events.append(StatementEvent(topic, span, (TruncateTable(table),), is_in_band=True))
        elif kind == formats.UNREADABLE:
            events.append(UnreadableEvent(topic, span, group["messages"]))
        else:
            shown = shape(group["shape_id"], group["source"], group["shape"], group["key"])
            flags = (group[name] for name in ("is_read", "has_positions", "has_placeholders"))
            events.append(RowEvent(table, topic, span, shown, kind == formats.SNAPSHOT, *flags))
    return events


def _statement(group: Mapping[str, Any], span: Span) -> Event:
    sql, database, table = group["statement"], group["database"] or "", group["table"]
    event = StatementEvent(group["topic"], span, (), is_snapshot=group["is_read"])
    try:
        statements = tuple(parse_ddl(sql, database))
    except MysqlSyntaxError:
        if not (database and table):  # no statement on a table lacks them
            return event
        return replace(
            event, statements=(OpaqueChange((database, table), "a statement that cannot be parsed"),)
        )
    is_repeatable = group["source"] == "canal" and len(statements) > 1
    digest = hashlib.sha256(f"{span.first_ms} {sql}".encode()).hexdigest()[:16] if is_repeatable else ""
    return replace(event, statements=statements, digest=f"{digest} {table}" if digest else "")


def dividers(events: Sequence[Event]) -> tuple[set[int], set[int]]:
    """Return the offsets and positions of the statements and snapshots that fall within a table's row events."""
    spans: dict[str, list[Span]] = {}
    for event in events:
        if isinstance(event, RowEvent) and not event.is_snapshot:
            spans.setdefault(event.table[-1].lower(), []).append(event.span)
    offsets, positions = set(), set()
    for event in events:
        at, names = event.span, list[str]()
        if isinstance(event, StatementEvent):
            named = [
                name for each in event.statements for name in (each.table, getattr(each, "to", each.table))
            ]
            names = (
                list(spans) if any(len(name) == 1 for name in named) else [name[-1].lower() for name in named]
            )
        elif isinstance(event, RowEvent) and event.is_snapshot:
            names = [event.table[-1].lower()]
            if any(
                each.first_offset < at.first_offset < each.last_offset for each in spans.get(names[0], ())
            ):
                offsets.add(at.first_offset)
        around = (span for name in names for span in spans.get(name, ()))
        if any(span.first_position < at.first_position <= span.last_position for span in around):
            positions.add(at.first_position)
    return offsets, positions
