"""Report section on retries, dead letters, listener errors and rejected input."""

from collections.abc import Mapping

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.monitoring.report.links import message_link, search_link
from commitlake.pipelines.monitoring.report.parts import ReportColumn, ReportTable, Section, table
from commitlake.pipelines.monitoring.report.queries import ROWS_SHOWN, ReportRows, report_query

RETRIES = report_query(
    "retries",
    f"""
    SELECT `group`, original_topic,
           count(*) AS retries,
           count(DISTINCT original_message_id) AS messages,
           max(reconsume_times) AS most_failures,
           max(store_timestamp) AS last_ms
    FROM retries
    GROUP BY `group`, original_topic
    ORDER BY retries DESC, `group`, original_topic
    LIMIT {ROWS_SHOWN}
    """,
)

DEAD_LETTERS = report_query(
    "dead",
    f"""
    SELECT `group`, original_topic,
           count(*) AS dead_letters,
           count_if(redriven) AS redriven,
           count_if(cancelled) AS cancelled,
           max(reconsume_times) AS most_failures,
           max(store_timestamp) AS last_ms
    FROM dead_letters
    GROUP BY `group`, original_topic
    ORDER BY dead_letters DESC, `group`, original_topic
    LIMIT {ROWS_SHOWN}
    """,
)

NEWEST_DEAD_LETTERS = report_query(
    "newest-dead",
    f"""
    SELECT store_timestamp, `group`, original_topic, message_id, physical_offset, error,
           substring(body_text, 1, 200) AS body
    FROM dead_letters
    WHERE NOT redriven AND NOT cancelled
    ORDER BY physical_offset DESC
    LIMIT {ROWS_SHOWN}
    """,
)

SEND_BACKS = report_query(
    "send-backs",
    f"""
    SELECT `group`, substring(error, 1, 300) AS error, outcome, count(*) AS times, max(failed_ms) AS last_ms
    FROM failures
    GROUP BY 1, 2, 3
    ORDER BY times DESC, 1, 2, 3
    LIMIT {ROWS_SHOWN}
    """,
)

# Run results also cover failures without a send-back, as in broadcasting and orderly groups.
REASONS = report_query(
    "reasons",
    f"""
    SELECT get_json_object(result, '$.group') AS `group`, reported.error,
           sum(reported.times) AS times, max(started_ms) AS last_ms
    FROM job_runs
    LATERAL VIEW explode(from_json(get_json_object(result, '$.errors'), 'map<string, bigint>')) reported AS error, times
    WHERE job = 'consume'
    GROUP BY 1, 2
    ORDER BY times DESC, `group`, error
    LIMIT {ROWS_SHOWN}
    """,
)

REJECTED = report_query(
    "rejected",
    f"""
    SELECT substring(reason, 1, 300) AS reason, count(*) AS rows, count(DISTINCT batch_id) AS batches
    FROM rejected_messages
    GROUP BY 1
    ORDER BY rows DESC, reason
    LIMIT {ROWS_SHOWN}
    """,
)


def failures(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    retries, dead, rejected = found["retries"], found["dead"], found["rejected"]
    reasons = found["reasons"]
    left = dead.total("dead_letters") - dead.total("redriven") - dead.total("cancelled")
    counted = [
        plural(retries.total("retries"), "retry", "retries"),
        plural(dead.total("dead_letters"), "dead letter"),
        f"{plural(rejected.total('rows'), 'row')} of input rejected",
    ]
    warnings = (
        [f"{plural(left, 'dead letter')} not redriven: fix the cause, then run redrive."] if left else []
    )
    tables = []
    if dead.rows:
        counts = (
            ReportColumn("dead_letters", "Dead letters", "count"),
            ReportColumn("redriven", "Redriven", "count"),
            ReportColumn("cancelled", "Cancelled", "count"),
        )
        tables.append(_by_group("Dead letters", "dead_letters", dead, *counts))
    tables += [detail for detail in _reason_tables(found) if detail.rows]
    if retries.rows:
        totals = ReportColumn("retries", "Retries", "count"), ReportColumn("messages", "Messages", "count")
        tables.append(_by_group("Retries", "retries", retries, *totals))
    if reasons.rows:
        tables.append(
            table(
                "Listener errors in consume runs",
                reasons,
                ReportColumn("group", "Group"),
                ReportColumn("error", "Error"),
                ReportColumn("times", "Count", "count"),
                ReportColumn("last_ms", "Last run, UTC", "moment"),
            )
        )
    if rejected.rows:
        tables.append(
            table(
                "Rejected input",
                rejected,
                ReportColumn("reason", "Reason"),
                ReportColumn("rows", "Rows", "count"),
                ReportColumn("batches", "Batches", "count"),
            )
        )
    lead = (
        f"{', '.join(counted)}."
        if tables
        else "Nothing has failed: no retries, no dead letters, no rejected input."
    )
    queries = [
        one.query for one in (dead, found["newest-dead"], found["send-backs"], retries, reasons, rejected)
    ]
    return Section("failures", "Retries and dead letters", lead, queries, (), (), tables, warnings)


def _reason_tables(found: Mapping[str, ReportRows]) -> tuple[ReportTable, ...]:
    return (
        table(
            "Newest dead letters not redriven or cancelled",
            found["newest-dead"],
            ReportColumn("store_timestamp", "Stored, UTC", "moment"),
            ReportColumn("group", "Group"),
            ReportColumn("original_topic", "Topic"),
            ReportColumn("message_id", "Message id", link=lambda row: message_link(row["physical_offset"])),
            ReportColumn("error", "Error", "code"),
            ReportColumn("body", "Start of body", "code"),
        ),
        table(
            "Reasons for retries and dead letters",
            found["send-backs"],
            ReportColumn("group", "Group"),
            ReportColumn("error", "Error"),
            ReportColumn("outcome", "Outcome"),
            ReportColumn("times", "Count", "count"),
            ReportColumn("last_ms", "Last, UTC", "moment"),
        ),
    )


def _by_group(title: str, view: str, found: ReportRows, *counts: ReportColumn) -> ReportTable:
    return table(
        title,
        found,
        ReportColumn("group", "Group", link=lambda row: search_link(view=view, group=row["group"])),
        ReportColumn(
            "original_topic",
            "Topic",
            link=lambda row: search_link(view=view, group=row["group"], topic=row["original_topic"]),
        ),
        *counts,
        ReportColumn("most_failures", "Max failures", "count"),
        ReportColumn("last_ms", "Last, UTC", "moment"),
    )
