"""Report section on the lake's tables, with the values that the `tables` command prints."""

from collections.abc import Sequence

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.listing import LakeTable
from commitlake.pipelines.monitoring.report.parts import ReportColumn, ReportTable, Section


def lake(tables: Sequence[LakeTable]) -> Section:
    """List the tables, those with problems first. The section on materialized tables has the warnings."""
    affected = [each for each in tables if each.problem is not None]
    body_errors = sum(each.body_errors or 0 for each in tables)
    columns = [
        ReportColumn("name", "Table"),
        ReportColumn("topic", "Topic"),
        ReportColumn("status", "Status"),
        ReportColumn("rows", "Rows", "count"),
        *([ReportColumn("body_errors", "Body errors", "count")] if body_errors else []),
        ReportColumn("lag_messages", "Lag, messages", "count"),
        ReportColumn("lag_seconds", "Lag, seconds", "seconds"),
        ReportColumn("proved_ms", "Last proof, UTC", "moment"),
        ReportColumn("complete_ms", "Complete through, UTC", "moment"),
        *([ReportColumn("problems", "Cause and remedy", "lines")] if affected else []),
    ]
    rows = [
        each.as_dict() | {"topic": ", ".join(each.topics), "problems": [each.problem] if each.problem else []}
        for each in sorted(tables, key=lambda each: each.problem is None)
    ]
    lead = f"{plural(len(tables), 'table')}, {len(affected) or 'none'} with a problem."
    if body_errors:
        lead += f" {plural(body_errors, 'body does', 'bodies do')} not fit the schema; the column body_error says why."
    note = "The command `commitlake tables` prints the same list, and `commitlake sql` reads each table by its name."
    return Section("lake", "Lake", lead, (), tables=[ReportTable("Tables", columns, rows, None, note)])
