"""The data model that the HTML template renders."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from commitlake.pipelines.monitoring.report.queries import ROWS_SHOWN, ReportQuery, ReportRows

# Selects how the template formats a column's values.
CellFormat = Literal["text", "count", "size", "moment", "seconds", "code", "lines", "advice"]


@dataclass(frozen=True)
class Tile:
    """A headline number in the HTML report. `query` names the SQL query that produced it."""

    label: str
    value: str
    note: str
    query: str


@dataclass(frozen=True)
class Chart:
    """A Vega-Lite chart, with alternative text for screen readers."""

    title: str
    spec: Mapping[str, Any]
    query: str
    alt_text: str


@dataclass(frozen=True)
class ReportColumn:
    """A column of a table. `link` returns the address of a row's messages, which only a served report uses."""

    name: str
    label: str
    kind: CellFormat = "text"
    link: Callable[[Mapping[str, Any]], str] | None = None


@dataclass(frozen=True)
class ReportTable:
    """A sortable, filterable table in the HTML report.

    Attributes:
        query: The name of the SQL query behind its rows, or None if they come from elsewhere.
        note: Tells the reader if rows were left out.
        is_folded: Whether it is hidden until the reader opens it.
    """

    title: str
    columns: Sequence[ReportColumn]
    rows: Sequence[Mapping[str, Any]]
    query: str | None
    note: str = ""
    is_folded: bool = False


@dataclass(frozen=True)
class Advice:
    """Sentences, and the shell commands that they introduce."""

    text: str
    commands: Sequence[str] = ()


@dataclass(frozen=True)
class Section:
    """A section of the report.

    Attributes:
        lead: The summary sentence, which is all that an empty section shows.
        queries: The SQL behind its numbers.
        warnings: Problems to list at the top of the report.
    """

    anchor: str
    title: str
    lead: str
    queries: Sequence[ReportQuery]
    tiles: Sequence[Tile] = ()
    charts: Sequence[Chart] = ()
    tables: Sequence[ReportTable] = ()
    warnings: Sequence[str | Advice] = ()


def table(title: str, found: ReportRows, *columns: ReportColumn) -> ReportTable:
    """Build a table from a query's rows, with a note if they were truncated."""
    note = (
        f"Only the first {ROWS_SHOWN} rows are shown. Run the SQL without LIMIT for all."
        if found.is_truncated
        else ""
    )
    return ReportTable(title, columns, found.rows, found.query.name, note)


def with_rows_folded(
    whole: ReportTable, title: str, is_folded: Callable[[Mapping[str, Any]], bool]
) -> list[ReportTable]:
    """Move some rows of a table to a second, folded one with this title. Empty tables are omitted."""
    folded = [row for row in whole.rows if is_folded(row)]
    parts = (
        replace(whole, rows=[row for row in whole.rows if not is_folded(row)]),
        replace(whole, title=f"{title} ({len(folded):,})", rows=folded, is_folded=True),
    )
    return [part for part in parts if part.rows]
