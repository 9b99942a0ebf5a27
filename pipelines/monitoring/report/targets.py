"""Report section on the lag of materialized tables."""

from collections.abc import Mapping, Sequence

from commitlake.pipelines.formatting import duration, plural
from commitlake.pipelines.lake.status import TargetStatus
from commitlake.pipelines.monitoring.report.parts import ReportColumn, Section, table
from commitlake.pipelines.monitoring.report.queries import ROWS_SHOWN, ReportQuery, ReportRows
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, TRANSACTION_BITS
from commitlake.pipelines.storage.store.sql_text import text_literal

NAME = "targets"
# The same threshold as in the packaged alert rule.
LATE_MS = 3_600_000


def lag_query(statuses: Sequence[TargetStatus]) -> ReportQuery:
    """Build the query of each target's lag. Positions are stored in the targets, so they appear as literals."""
    values = ",\n".join(
        f"    ({text_literal(each.uri)}, {text_literal(each.topic)}, '{'upsert' if each.is_upsert else 'append'}', "
        f"{each.next_offset}L, {text_literal(each.problem or '')}, "
        f"{text_literal(' '.join(one.text for one in each.table_problems))})"
        for each in statuses
    )
    return ReportQuery(
        NAME,
        f"""SELECT uri, targets.topic, mode, next_offset, problem, table_problems,
       count(physical_offset) AS lag, min(store_timestamp) AS oldest_ms
FROM VALUES
{values} AS targets (uri, topic, mode, next_offset, problem, table_problems)
LEFT JOIN commitlog
  ON commitlog.topic = targets.topic AND physical_offset >= next_offset
 AND physical_offset >= {min(each.next_offset for each in statuses)}
 AND sys_flag & {TRANSACTION_BITS} IN ({PLAIN}, {COMMITTED})
GROUP BY ALL
ORDER BY lag DESC, uri
LIMIT {ROWS_SHOWN}""",
    )


def targets(found: Mapping[str, ReportRows], now_ms: int) -> Section:
    lags = found[NAME]
    # A change feed has a row per topic.
    registered, behind = (
        {row["uri"] for row in lags.rows},
        len({row["uri"] for row in lags.rows if row["lag"]}),
    )
    shown = table(
        "Targets",
        lags,
        ReportColumn("uri", "Target"),
        ReportColumn("topic", "Topic"),
        ReportColumn("mode", "Mode"),
        ReportColumn("next_offset", "Complete up to offset", "count"),
        ReportColumn("lag", "Lag, messages", "count"),
        ReportColumn("oldest_ms", "Oldest waiting message, UTC", "moment"),
    )
    warnings = []
    for row in lags.rows:
        if row["table_problems"]:
            warnings.append(f"In the change feed {row['uri']}: {row['table_problems']}")
        if row["problem"]:
            warnings.append(f"The materialized table {row['uri']} blocks retention: {row['problem']}.")
        elif row["lag"] and now_ms - row["oldest_ms"] > LATE_MS:
            warnings.append(
                f"The materialized table {row['uri']} is {duration(now_ms - row['oldest_ms'])} behind; run materialize."
            )
    lead = f"{plural(len(registered), 'target')} registered, {behind or 'none'} with messages waiting."
    return Section(
        "targets", "Materialized tables", lead, [lags.query], (), (), (shown,), list(dict.fromkeys(warnings))
    )
