"""Report sections on topics and consumer lag."""

from collections.abc import Mapping

from commitlake.pipelines.formatting import count, plural
from commitlake.pipelines.monitoring.report.charts import by_name
from commitlake.pipelines.monitoring.report.parts import Chart, ReportColumn, Section, table
from commitlake.pipelines.monitoring.report.queries import ROWS_SHOWN, ReportRows, report_query

TOPICS = report_query(
    "topics",
    f"""
    SELECT topic,
           count(*) AS queues,
           coalesce(try_sum(max_offset - min_offset), 9223372036854775807) AS messages,
           max(max_offset - min_offset) AS largest_queue,
           unix_millis(max(last_updated)) AS last_message_ms,
           count(*) OVER () AS topics,
           count_if(max(max_offset - min_offset) > 0) OVER () AS topics_with_messages
    FROM topic_status
    GROUP BY topic
    ORDER BY messages DESC, topic
    LIMIT {ROWS_SHOWN}
    """,
)

LAG = report_query(
    "lag",
    f"""
    SELECT `group`, topic, queues, lag, largest_lag, last_read_ms
    FROM (
        SELECT `group`, topic, count(*) AS queues, max(lag) AS largest_lag,
               coalesce(try_sum(lag), 9223372036854775807) AS lag
        FROM consumer_progress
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


def counted_topics(result: ReportRows) -> tuple[int, int]:
    """Return the number of topics and of non-empty topics, including those beyond the row limit."""
    return (result.first["topics"], result.first["topics_with_messages"]) if result.rows else (0, 0)


def topics(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    result = found["topics"]
    topics, topics_with_messages = counted_topics(result)
    with_messages = [row for row in result.rows if row["messages"]]
    lead = f"{plural(topics, 'topic')}, {count(topics_with_messages)} with dispatched messages."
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
        ReportColumn("topic", "Topic"),
        ReportColumn("queues", "Queues", "count"),
        ReportColumn("messages", "Messages", "count"),
        ReportColumn("largest_queue", "Largest queue", "count"),
        ReportColumn("last_message_ms", "Last message, UTC", "moment"),
    )
    return Section(
        "topics", "Topics and queues", lead, [result.query], (), (chart,) if with_messages else (), (shown,)
    )


def groups(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    result = found["lag"]
    if not result.rows:
        return Section("groups", "Groups", "No group has read anything yet.", [result.query])
    behind = [{**row, "reader": f"{row['group']} · {row['topic']}"} for row in result.rows if row["lag"]]
    lag = result.total("lag")
    lead = (
        f"Total lag is {plural(lag, 'message')}. Group {behind[0]['group']} is furthest behind, on {behind[0]['topic']}."
        if behind
        else "Every group is caught up."
    )
    titles = {"group": "group", "topic": "topic", "lag": "lag"}
    chart = Chart("Consumer lag", by_name(behind, "reader", "lag", "messages", titles), "lag", lead)
    shown = table(
        "Lag",
        result,
        ReportColumn("group", "Group"),
        ReportColumn("topic", "Topic"),
        ReportColumn("queues", "Queues", "count"),
        ReportColumn("lag", "Lag", "count"),
        ReportColumn("largest_lag", "Max queue lag", "count"),
        ReportColumn("last_read_ms", "Last commit, UTC", "moment"),
    )
    return Section("groups", "Groups", lead, [result.query], (), (chart,) if behind else (), (shown,))
