"""Report sections on topics and consumer lag."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from commitlake.pipelines.formatting import count, duration, listed, plural
from commitlake.pipelines.monitoring.report.charts import by_name
from commitlake.pipelines.monitoring.report.links import search_link
from commitlake.pipelines.monitoring.report.parts import (
    Advice,
    Chart,
    ReportColumn,
    ReportTable,
    Section,
    table,
    with_rows_folded,
)
from commitlake.pipelines.monitoring.report.queries import ROWS_SHOWN, ReportQuery, ReportRows, report_query
from commitlake.pipelines.monitoring.report.stops import GroupStop
from commitlake.pipelines.reading.query.lagging_keys import LaggingKey
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    RESERVED_GROUP_PREFIX,
    RETRY_PREFIX,
    SYSTEM_PREFIX,
    system_topic_names,
)
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.sql_text import text_literal

# A group needs attention if it has left a message unread for this long.
LATE_MS = 3_600_000
# The most groups that the warnings name for one cause.
GROUPS_NAMED = 5
KEYS_TITLE = "Lagging and held keys"

# A group that reads beyond its offset advances without committing that offset, so its last commit is not known.
LAG = report_query(
    "lag",
    f"""
    SELECT `group`, topic, queues, lag, largest_lag, oldest_unread_ms, IF(reads_ahead, NULL, last_read_ms) AS last_read_ms
    FROM (
        SELECT `group`, topic, count(*) AS queues, max(lag) AS largest_lag,
               coalesce(try_sum(lag), 9223372036854775807) AS lag, min(store_timestamp) AS oldest_unread_ms,
               bool_or(reads_ahead) AS reads_ahead
        FROM (
            SELECT *, IF(lag > 0, IF(reads_ahead, next_offset, max_offset - lag), NULL) AS queue_offset
            FROM consumer_progress
            LEFT JOIN (SELECT DISTINCT `group`, topic, queue_id, true AS reads_ahead FROM key_positions)
                USING (`group`, topic, queue_id)
        )
        LEFT JOIN consume_queue USING (topic, queue_id, queue_offset)
        GROUP BY `group`, topic
    ) LEFT JOIN (
        SELECT `group`, topic, max(committed_timestamp) AS last_read_ms
        FROM consumer_offsets
        GROUP BY `group`, topic
    ) USING (`group`, topic)
    ORDER BY lag DESC, `group`, topic
    LIMIT {ROWS_SHOWN}
    """,
)


def topics_query(settings: Settings) -> ReportQuery:
    """Build the query for the size of each topic. Some system topics are named after the broker and its cluster."""
    names = ", ".join(map(text_literal, sorted(system_topic_names(settings))))
    prefixes = "|".join((SYSTEM_PREFIX, RETRY_PREFIX, DEAD_LETTER_PREFIX))
    return report_query(
        "topics",
        f"""
        SELECT topic, is_system,
               count(*) AS queues,
               coalesce(try_sum(max_offset - min_offset), 9223372036854775807) AS messages,
               max(max_offset - min_offset) AS largest_queue,
               unix_millis(max(last_updated)) AS last_message_ms,
               count_if(NOT is_system) OVER () AS topics,
               count_if(NOT is_system AND max(max_offset - min_offset) > 0) OVER () AS topics_with_messages
        FROM (
            SELECT *, topic RLIKE '^({prefixes})' OR topic IN ({names}) AS is_system
            FROM topic_status
        )
        GROUP BY topic, is_system
        ORDER BY is_system, messages DESC, topic
        LIMIT {ROWS_SHOWN}
        """,
    )


def counted_topics(result: ReportRows) -> tuple[int, int]:
    """Return the number of topics and of non-empty topics, including those beyond the row limit but no system topics."""
    return (result.first["topics"], result.first["topics_with_messages"]) if result.rows else (0, 0)


def topics(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    result = found["topics"]
    topics, topics_with_messages = counted_topics(result)
    with_messages = [row for row in result.rows if row["messages"] and not row["is_system"]]
    lead = f"{plural(topics, 'topic')}, {count(topics_with_messages)} with dispatched messages."
    if with_messages:
        lead += " The counts leave out messages that are still scheduled or were never committed."
    titles = {"topic": "topic", "messages": "messages", "queues": "queues"}
    chart = Chart(
        "Largest topics",
        by_name(with_messages, "topic", "messages", "messages", titles),
        "topics",
        "Bar chart of the message counts of the largest topics.",
    )
    shown = table(
        "Topics",
        result,
        ReportColumn("topic", "Topic", link=_topic_link),
        ReportColumn("queues", "Queues", "count"),
        ReportColumn("messages", "Messages", "count"),
        ReportColumn("largest_queue", "Largest queue", "count"),
        ReportColumn("last_message_ms", "Last message, UTC", "moment"),
    )
    tables = with_rows_folded(shown, "System topics", lambda row: row["is_system"])
    return Section(
        "topics", "Topics and queues", lead, [result.query], (), (chart,) if with_messages else (), tables
    )


def groups(
    found: Mapping[str, ReportRows],
    now_ms: int,
    stops: Mapping[str, GroupStop],
    skipped: Sequence[tuple[str, str, int]],
    keys: Sequence[LaggingKey],
) -> Section:
    result = found["lag"]
    own = [row for row in result.rows if not _is_system_reader(row)]
    behind = [{**row, "reader": f"{row['group']} · {row['topic']}"} for row in own if row["lag"]]
    lag = sum(row["lag"] for row in behind)
    lead = (
        f"Total lag is {plural(lag, 'message')}. Group {behind[0]['group']} is furthest behind, on {behind[0]['topic']}."
        if behind
        else "Every group is caught up."
        if own
        else "No group has read anything yet."
    )
    if stops:
        lead += f" Group {listed([f'{group} is {stop.label}' for group, stop in stops.items()], 10)}."
    labels = {group: stop.label for group, stop in stops.items()}
    titles = {"group": "group", "topic": "topic", "lag": "lag"}
    chart = Chart("Consumer lag", by_name(behind, "reader", "lag", "messages", titles), "lag", lead)
    shown = table(
        "Lag",
        replace(result, rows=[{**row, "stop": labels.get(row["group"])} for row in result.rows]),
        ReportColumn("lag", "Lag", "count"),
        ReportColumn("group", "Group", link=_unread_link),
        *([ReportColumn("stop", "Pause or hold")] if stops else []),
        ReportColumn("topic", "Topic", link=_topic_link),
        ReportColumn("oldest_unread_ms", "Oldest unread, UTC", "moment"),
        ReportColumn("queues", "Queues", "count"),
        ReportColumn("largest_lag", "Max queue lag", "count"),
        ReportColumn("last_read_ms", "Last commit, UTC", "moment"),
    )
    tables = with_rows_folded(shown, "System groups and idle retry topics", _is_system_reader)
    if stops:
        tables.insert(0, _stops_table(stops))
    if keys:
        tables.append(_keys_table(keys))
    if skipped:
        tables.append(_skipped_table(skipped))
    charts = (chart,) if behind else ()
    warnings = _late_groups(behind, now_ms, stops, {key.group for key in keys})
    return Section("groups", "Groups", lead, [result.query], (), charts, tables, warnings)


def _stops_table(stops: Mapping[str, GroupStop]) -> ReportTable:
    rows = [
        {"group": group, "advice": Advice(f"It is {stop.label}. {stop.advice}", stop.commands)}
        for group, stop in stops.items()
    ]
    columns = (ReportColumn("group", "Group"), ReportColumn("advice", "How to continue", "advice"))
    return ReportTable("Paused and held groups", columns, rows, None)


def _keys_table(keys: Sequence[LaggingKey]) -> ReportTable:
    columns = (
        ReportColumn("behind", "Messages behind", "count"),
        ReportColumn("group", "Group"),
        ReportColumn("property", "Property"),
        ReportColumn("value", "Key"),
        ReportColumn("held_until_ms", "Held until, UTC", "moment"),
    )
    rows = [asdict(key) | {"value": key.value or f"({key.remark})"} for key in keys]
    return ReportTable(KEYS_TITLE, columns, rows, None)


def _skipped_table(skipped: Sequence[tuple[str, str, int]]) -> ReportTable:
    rows = [{"group": group, "reason": reason, "messages": messages} for group, reason, messages in skipped]
    columns = (
        ReportColumn("group", "Group"),
        ReportColumn("reason", "Reason"),
        ReportColumn("messages", "Messages", "count"),
    )
    return ReportTable("Passed without a call", columns, rows, None)


def _late_groups(
    behind: Sequence[Mapping[str, Any]],
    now_ms: int,
    stops: Mapping[str, GroupStop],
    with_keys: Collection[str],
) -> list[str | Advice]:
    """Warn of the groups that are at least LATE_MS behind, the furthest first. A pause or hold is named as the cause."""
    known = [row for row in behind if row["oldest_unread_ms"] is not None]
    running: list[str] = []
    by_key: list[str] = []
    stopped: dict[str, Advice] = {}
    for row in sorted(known, key=lambda row: row["oldest_unread_ms"]):
        group, age_ms = row["group"], now_ms - row["oldest_unread_ms"]
        if age_ms < LATE_MS:
            break
        if (stop := stops.get(group)) is None:
            late = by_key if group in with_keys else running
            late.append(f"{group} ({duration(age_ms)} on {row['topic']})")
        elif group not in stopped:
            text = f"Group {group} is {duration(age_ms)} behind on {row['topic']}, and is {stop.label}. {stop.advice}"
            stopped[group] = Advice(text, stop.commands)
    warnings: list[str | Advice] = []
    if running:
        warnings.append(
            f"Groups are behind: {listed(running, GROUPS_NAMED)}. Check that their consumers run."
        )
    if by_key:
        warnings.append(
            f"Some keys are behind in {listed(by_key, GROUPS_NAMED)}; the other keys may be up to date. See "
            f'"{KEYS_TITLE}". If no key advances, check that the consumers run.'
        )
    warnings += list(stopped.values())[:GROUPS_NAMED]
    if others := list(stopped)[GROUPS_NAMED:]:
        warnings.append(f"More groups are behind, and are paused or held: {listed(others, GROUPS_NAMED)}.")
    return warnings


def _is_system_reader(row: Mapping[str, Any]) -> bool:
    """Return whether a row of LAG is a broker's internal group, or a retry topic with nothing to read."""
    is_idle_retry_topic = row["topic"].startswith(RETRY_PREFIX) and not row["lag"]
    return is_idle_retry_topic or row["group"].startswith(RESERVED_GROUP_PREFIX)


def _topic_link(row: Mapping[str, Any]) -> str:
    return search_link(topic=row["topic"])


def _unread_link(row: Mapping[str, Any]) -> str:
    return search_link(topic=row["topic"], group=row["group"], view="unread")
