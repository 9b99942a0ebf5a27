"""Report sections with the store's totals and its throughput."""

from collections.abc import Mapping, Sequence

from commitlake.pipelines.formatting import count, duration, moment, plural, size
from commitlake.pipelines.monitoring.report.charts import over_time
from commitlake.pipelines.monitoring.report.parts import Chart, Section, Tile
from commitlake.pipelines.monitoring.report.queries import ReportQuery, ReportRows, report_query
from commitlake.pipelines.monitoring.report.readers import counted_topics
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.names import (
    CANCELLATION_TOPIC,
    FIRST_GROUPS,
    RESERVED_GROUP_PREFIX,
)
from commitlake.schemas.queue_bounds import LOG_BOUNDS_QUEUE, LOG_TOPIC

# Runs before the other queries, because its time range determines the throughput buckets.
LOG = report_query(
    "log",
    """
    SELECT count(*) AS messages,
           sum(size_bytes) AS bytes,
           count(DISTINCT segment) AS segments,
           min(store_timestamp) AS first_ms,
           max(store_timestamp) AS last_ms
    FROM commitlog
    """,
)

LOG_END = report_query(
    "log-end",
    f"""
    SELECT max(next_offset) AS next_offset
    FROM (
        SELECT next_offset FROM queue_bounds WHERE topic = '{LOG_TOPIC}' AND queue_id = {LOG_BOUNDS_QUEUE}
        UNION ALL
        SELECT max(physical_offset + size_bytes) FROM commitlog
    )
    """,
)

# The newest consume queue entry marks the dispatch position. Prepared and rolled-back records never get one.
UNDISPATCHED = report_query(
    "undispatched",
    f"""
    SELECT count(*) AS messages, sum(size_bytes) AS bytes, min(store_timestamp) AS oldest_ms
    FROM commitlog
    WHERE sys_flag & {TRANSACTION_BITS} IN ({PLAIN}, {COMMITTED})
      AND append_seq > coalesce((SELECT max(append_seq) FROM consume_queue), -1)
    """,
)

# Leaves out the groups that every broker creates for itself.
GROUPS = report_query(
    "all-groups",
    f"""
    SELECT count(*) AS groups, count_if(has_read) AS groups_that_read
    FROM (
        SELECT `group`, bool_or(has_read) AS has_read
        FROM (
            SELECT `group`, false AS has_read FROM subscription_groups
            UNION ALL
            SELECT `group`, true AS has_read FROM consumer_offsets
        )
        GROUP BY `group`
    )
    WHERE NOT startswith(`group`, '{RESERVED_GROUP_PREFIX}') AND (has_read OR `group` NOT IN {FIRST_GROUPS})
    """,
)

_SECOND, _MINUTE, _HOUR, _DAY = 1_000, 60_000, 3_600_000, 86_400_000
BUCKETS_MS = (
    _SECOND, 2 * _SECOND, 5 * _SECOND, 10 * _SECOND, 30 * _SECOND,
    _MINUTE, 2 * _MINUTE, 5 * _MINUTE, 10 * _MINUTE, 30 * _MINUTE,
    _HOUR, 2 * _HOUR, 6 * _HOUR, 12 * _HOUR, _DAY, 2 * _DAY, 7 * _DAY, 30 * _DAY,
)  # fmt: skip
MAX_BUCKETS = 180


def bucket_ms(range_ms: int) -> int:
    """Choose the smallest round bucket width that covers a time range with at most MAX_BUCKETS buckets.

    >>> bucket_ms(0), bucket_ms(3_600_000), bucket_ms(400 * 30 * 86_400_000) // 86_400_000
    (1000, 30000, 90)
    """
    for width in BUCKETS_MS:
        if range_ms <= (MAX_BUCKETS - 1) * width:
            return width
    longest = BUCKETS_MS[-1]
    return longest * -(-range_ms // ((MAX_BUCKETS - 1) * longest))


def throughput(log: ReportRows) -> ReportQuery:
    """Build the query for messages and bytes per time bucket."""
    width = _bucket_of(log)
    return report_query(
        "throughput",
        f"""
        SELECT store_timestamp - store_timestamp % {width} AS start_ms, count(*) AS messages, sum(size_bytes) AS bytes
        FROM commitlog
        WHERE topic <> '{CANCELLATION_TOPIC}'
        GROUP BY start_ms
        ORDER BY start_ms
        """,
    )


def _bucket_of(log: ReportRows) -> int:
    return bucket_ms((log.first["last_ms"] or 0) - (log.first["first_ms"] or 0))


def glance(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    log, undispatched, groups = found["log"].first, found["undispatched"].first, found["all-groups"].first
    topics, with_messages = counted_topics(found["topics"])
    waiting = undispatched["messages"]
    span = f"from {moment(log['first_ms'])} to {moment(log['last_ms'])} UTC"
    lead = f"Messages stored {span}." if log["messages"] else "The log is empty: nothing has been put yet."
    oldest = "everything is dispatched"
    if waiting:
        oldest = f"{size(undispatched['bytes'])}, the oldest from {duration(now_ms - undispatched['oldest_ms'])} ago"
    tiles = (
        Tile("Messages", count(log["messages"]), "log records, with system topics", "log"),
        Tile("Size", size(log["bytes"] or 0), "in RocketMQ's record format", "log"),
        Tile("Segments", count(log["segments"]), "with messages", "log"),
        Tile("Log end offset", count(found["log-end"].first["next_offset"] or 0), "bytes", "log-end"),
        Tile("Topics", count(topics), f"{count(with_messages)} with messages", "topics"),
        Tile(
            "Groups",
            count(groups["groups"]),
            f"{count(groups['groups_that_read'])} with offsets",
            "all-groups",
        ),
        Tile("Not dispatched", count(waiting), oldest, "undispatched"),
    )
    warnings = [f"{plural(waiting, 'message')} not dispatched yet: run dispatch."] if waiting else []
    queries = [found[name].query for name in ("log", "log-end", "all-groups", "undispatched")]
    return Section("glance", "At a glance", lead, queries, tiles, warnings=warnings)


def growth(found: Mapping[str, ReportRows]) -> Section:
    buckets = found["throughput"]
    if not buckets.rows:
        return Section("throughput", "Throughput", "Nothing has been stored yet.", [buckets.query])
    width = _bucket_of(found["log"])
    busiest = max(buckets.rows, key=lambda row: row["messages"])
    lead = (
        f"Each bar covers {duration(width)}. The peak was at {moment(busiest['start_ms'])} UTC: "
        f"{plural(busiest['messages'], 'message')}, {size(busiest['bytes'])}."
    )
    return Section(
        "throughput", "Throughput", lead, [buckets.query], charts=_charts(buckets.rows, width, lead)
    )


def _charts(rows: Sequence[Mapping], width: int, lead: str) -> Sequence[Chart]:
    name = "throughput"
    return (
        Chart("Messages stored", over_time(rows, "messages", "messages", width), name, lead),
        Chart("Bytes stored", over_time(rows, "bytes", "bytes", width), name, lead),
    )
