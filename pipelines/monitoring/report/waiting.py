"""Report sections on scheduled messages and open transactions."""

from collections.abc import Mapping, Sequence

from commitlake.pipelines.formatting import duration, moment, plural
from commitlake.pipelines.monitoring.report.charts import by_step
from commitlake.pipelines.monitoring.report.links import search_link
from commitlake.pipelines.monitoring.report.parts import Chart, ReportColumn, Section, table
from commitlake.pipelines.monitoring.report.queries import ROWS_SHOWN, ReportQuery, ReportRows, report_query

_MINUTE, _HOUR, _DAY = 60_000, 3_600_000, 86_400_000
OVERDUE, LATER = "overdue", "later"
HORIZONS = (
    ("1 min", _MINUTE),
    ("10 min", 10 * _MINUTE),
    ("1 h", _HOUR),
    ("1 day", _DAY),
    ("7 days", 7 * _DAY),
)
AGES = (("1 min", _MINUTE), ("10 min", 10 * _MINUTE), ("1 h", _HOUR), ("1 day", _DAY))
OLDER = "older"
# Extra rows for the histogram: overdue, each horizon and later, for both kinds of delay.
MAX_BUCKET_ROWS = 2 * (len(HORIZONS) + 2)


def queries(now_ms: int) -> list[ReportQuery]:
    """Build the queries that group delayed messages by due time and open transactions by age, as of `now_ms`."""
    due = _steps([(name, f"final_ms <= {now_ms + most}") for name, most in ((OVERDUE, 0), *HORIZONS)], LATER)
    age = _steps([(name, f"born_timestamp >= {now_ms - most}") for name, most in AGES], OLDER)
    # `due_ms` ends only the current delay level. `due_time` is final, but null outside the calendar.
    # GROUPING SETS computes the histogram and the per-topic table in one scan.
    return [
        report_query(
            "scheduled",
            f"""
            SELECT due, kind, topic, count(*) AS messages, min(final_ms) AS next_due_ms, max(final_ms) AS last_due_ms
            FROM (
                SELECT {due} AS due, kind, real_topic AS topic, final_ms
                FROM (SELECT *, coalesce(unix_millis(due_time), due_ms) AS final_ms FROM scheduled_messages)
            )
            GROUP BY GROUPING SETS ((due, kind), (topic, kind))
            ORDER BY due IS NULL, next_due_ms, topic
            LIMIT {ROWS_SHOWN + MAX_BUCKET_ROWS}
            """,
        ),
        report_query(
            "halves",
            f"""
            SELECT age, producer_group, topic, count(*) AS messages,
                   max(check_times) AS max_checks, min(born_timestamp) AS oldest_ms
            FROM (
                SELECT {age} AS age, producer_group, real_topic AS topic, check_times, born_timestamp FROM half_messages
            )
            GROUP BY GROUPING SETS ((age), (producer_group, topic))
            ORDER BY age IS NULL, messages DESC, producer_group, topic
            LIMIT {ROWS_SHOWN + MAX_BUCKET_ROWS}
            """,
        ),
    ]


def _steps(steps: Sequence[tuple[str, str]], beyond: str) -> str:
    """Build a SQL CASE from (bucket name, condition) pairs. It yields the first matching name, or else `beyond`."""
    cases = " ".join(f"WHEN {condition} THEN '{name}'" for name, condition in steps)
    return f"CASE {cases} ELSE '{beyond}' END"


def delays(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    queries = [found["scheduled"].query]
    horizon, by_topic = found["scheduled"].split_by("due")
    if not horizon.rows:
        return Section("delays", "Delays", "No delayed or timed message is waiting.", queries)
    waiting = horizon.total("messages")
    next_due_ms = min(row["next_due_ms"] for row in horizon.rows)
    overdue = sum(row["messages"] for row in horizon.rows if row["due"] == OVERDUE)
    lead = f"{plural(waiting, 'message')} scheduled. The earliest is due at {moment(next_due_ms)} UTC."
    steps = (OVERDUE, *(name for name, _ in HORIZONS), LATER)
    chart = Chart(
        "Due within", by_step(horizon.rows, "due", steps, "messages", "messages", "kind"), "scheduled", lead
    )
    shown = table(
        "Scheduled, by topic",
        by_topic,
        ReportColumn(
            "topic", "Topic", link=lambda row: search_link(view="scheduled_messages", topic=row["topic"])
        ),
        ReportColumn("kind", "Kind"),
        ReportColumn("messages", "Messages", "count"),
        ReportColumn("next_due_ms", "Next due, UTC", "moment"),
        ReportColumn("last_due_ms", "Last due, UTC", "moment"),
    )
    warnings = []
    if overdue:
        late = duration(now_ms - next_due_ms)
        warnings = [f"{plural(overdue, 'delayed message')} overdue, by up to {late}: run deliver."]
    return Section("delays", "Delays", lead, queries, (), (chart,), (shown,), warnings)


def transactions(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    queries = [found["halves"].query]
    halves, pending = found["halves"].split_by("age")
    if not halves.rows:
        return Section("transactions", "Transactions", "No transaction is pending.", queries)
    oldest_ms = min(row["oldest_ms"] for row in halves.rows)
    total = plural(halves.total("messages"), "half message")
    lead = f"{total} neither committed nor rolled back, the oldest for {duration(now_ms - oldest_ms)}."
    steps = (*(name for name, _ in AGES), OLDER)
    chart = Chart(
        "Age, up to", by_step(halves.rows, "age", steps, "messages", "half messages"), "halves", lead
    )
    shown = table(
        "Pending, by producer group",
        pending,
        ReportColumn("producer_group", "Producer group"),
        ReportColumn(
            "topic", "Topic", link=lambda row: search_link(view="half_messages", topic=row["topic"])
        ),
        ReportColumn("messages", "Half messages", "count"),
        ReportColumn("max_checks", "Max checks", "count"),
        ReportColumn("oldest_ms", "Oldest, UTC", "moment"),
    )
    old = sum(row["messages"] for row in halves.rows if row["age"] == OLDER)
    warnings = (
        [f"{plural(old, 'transaction')} pending for more than a day: run check_transactions."] if old else []
    )
    return Section("transactions", "Transactions", lead, queries, (), (chart,), (shown,), warnings)
