"""Turn a table's parsed messages into typed changes.

Columns are called `c0`, `c1` and so on until they are written, so that no name from the feed is ever an identifier in SQL.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from pyspark.sql import DataFrame

from commitlake.pipelines.lake.feeds.formats.reader import ROWS, SNAPSHOT, DecodedValue, FormatReader
from commitlake.pipelines.lake.feeds.known_formats import FeedFormat
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import converted
from commitlake.pipelines.lake.feeds.model.events import Shape, ShapeField
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn
from commitlake.pipelines.lake.feeds.model.units import SourcePosition
from commitlake.pipelines.lake.feeds.ordering.change_sql import position_literal
from commitlake.pipelines.storage.store.sql_text import text_literal

# Not a problem, but a finding: the row has NULL in a column with a default.
KEEPS_NULLS = "keeps_nulls"


@dataclass(frozen=True)
class _Reading:
    """How the rows that match `condition` give a column's value. Its text is the column `text`."""

    condition: str
    text: str
    value: DecodedValue


def fill_of(column: SourceColumn) -> str:
    """Return SQL for the value of the rows that predate a column."""
    return f"try_cast({'NULL' if column.fill is None else text_literal(column.fill)} AS {column.type.sql})"


def key_indexes(plan: TablePlan) -> list[int]:
    return [index for index, column in enumerate(plan.state.columns) if column.name in plan.state.key]


def typed_changes(parsed: DataFrame, plan: TablePlan, feed: FeedFormat, zone: str) -> DataFrame:
    """Return a plan's changes.

    Besides the table's columns they have `offset`, `position`, `sequence`, `is_snapshot`, `is_deletion`, `is_move`,
    `expects_row`, the `columns` of its order, `is_skipped` and `findings`, which lists problems as `KIND:COLUMN_INDEX`. With
    origins, `kept0` and so on tell whether the value is a placeholder.
    """
    state, keys, reader, order = plan.state, key_indexes(plan), feed.reader, feed.change_order
    shapes = list({event.shape.id: event.shape for event in plan.rows if event.shape}.values())
    position = order.position_sql(plan)
    rows = parsed.selectExpr("*", f"{position} AS position", f"kind = '{SNAPSHOT}' AS is_snapshot")
    details = order.columns(plan)
    kept = ["offset", "position", "is_snapshot", "shape_id", *details]
    names = {state.columns[index].name for index in keys}
    names |= {name for index in keys for _, name in state.columns[index].former_names}
    rows = reader.images(
        rows.where(_selection(plan, shapes, order.selection(plan))), sorted(names), kept, shapes
    )

    texts: dict[str, str] = {}

    def text_of(name: str) -> str:
        return texts.setdefault(name, f"text{len(texts)}")

    first = min(event.span.first_position for event in plan.rows)
    readings = [list(_readings(column, shapes, first, text_of, reader, zone)) for column in state.columns]
    sizes = " ".join(f"WHEN {shape.id}L THEN {len(shape.fields)}" for shape in shapes)
    common = [
        "offset",
        "position",
        "sequence",
        "is_snapshot",
        "is_deletion",
        "is_move",
        "expects_row",
        *details,
    ]
    rows = rows.selectExpr(
        *common,
        "shape_id",
        f"coalesce(size(image) >= CASE shape_id {sizes} END, false) AS is_whole",
        *(f"image[{text_literal(name)}] AS {alias}" for name, alias in texts.items()),
    )
    values = (_value(column, each, first) for column, each in zip(state.columns, readings, strict=True))
    rows = rows.selectExpr("*", *(f"{value} AS c{index}" for index, value in enumerate(values)))
    no_key = [
        f"c{index} IS NULL AND NOT {_any(readings[index], lambda each: each.value.is_null)}" for index in keys
    ]
    is_skipped = " OR ".join([f"NOT is_whole AND NOT (is_deletion AND {bool(keys)})", *no_key])
    placeholders = (
        _any(each, lambda one: one.value.is_placeholder) for each in readings if state.values.has_origins
    )
    return rows.selectExpr(
        *common,
        *(f"c{index}" for index in range(len(readings))),
        *(f"{condition} AS kept{index}" for index, condition in enumerate(placeholders)),
        f"{is_skipped} AS is_skipped",
        f"""CASE WHEN {is_skipped} THEN '{problems.NO_IMAGE}:' WHEN is_deletion THEN {_damaged_keys(readings, keys)}
            ELSE {_findings(readings, state.values.has_origins)} END AS findings""",
    )


def _selection(plan: TablePlan, shapes: Sequence[Shape], ranges: Sequence[str]) -> str:
    """Match the plan's messages."""
    return (
        f"({' OR '.join(ranges)}) AND kind IN ('{ROWS}', '{SNAPSHOT}') AND shape_id IN "
        f"({', '.join(f'{shape.id}L' for shape in shapes)}) AND position > {position_literal(plan.state.history.cleared_at)}"
    )


def _readings(
    column: SourceColumn,
    shapes: Sequence[Shape],
    first_position: SourcePosition,
    text_of: Callable[[str], str],
    reader: FormatReader,
    zone: str,
) -> Iterator[_Reading]:
    """Yield mutually exclusive readings: one per name that the column had in the round, and encoding."""
    after = column.since
    for until, name in [*column.former_names, (None, column.name)]:
        if until is not None and until < first_position:
            continue
        bounds = [f"position > {position_literal(after)}"] if after >= first_position else []
        bounds += [] if until is None else [f"position <= {position_literal(until)}"]
        found: list[tuple[_Reading, list[int]]] = []
        for shape in shapes:
            if shown := _field_named(shape, name):
                text = text_of(shown.name)
                reading = _Reading("", text, reader.decode(text, shown, column, shape, zone))
                ids = next((ids for each, ids in found if each == reading), None)
                found.append((reading, [shape.id])) if ids is None else ids.append(shape.id)
        for reading, ids in found:
            among = (
                [] if len(ids) == len(shapes) else [f"shape_id IN ({', '.join(f'{each}L' for each in ids)})"]
            )
            yield replace(reading, condition=" AND ".join([*bounds, *among]) or "true")
        after = after if until is None else until


def _field_named(shape: Shape, name: str) -> ShapeField | None:
    similar = (each for each in shape.fields if shape.is_mysql and each.name.lower() == name.lower())
    return next((each for each in shape.fields if each.name == name), next(similar, None))


def _value(column: SourceColumn, readings: Sequence[_Reading], first_position: SourcePosition) -> str:
    cases = [
        (each.condition, converted(each.value.sql, each.value.type, column.type.sql)) for each in readings
    ]
    if column.since >= first_position:
        cases.append((f"position <= {position_literal(column.since)}", fill_of(column)))
    if not cases:
        return f"CAST(NULL AS {column.type.sql})"
    return f"CASE {' '.join(f'WHEN {condition} THEN {value}' for condition, value in cases)} END"


def _any(readings: Sequence[_Reading], condition: Callable[[_Reading], str]) -> str:
    cases = [f"{each.condition} AND ({sql})" for each in readings if (sql := condition(each)) != "false"]
    return f"coalesce({' OR '.join(cases)}, false)" if cases else "false"


def _damaged_keys(readings: Sequence[Sequence[_Reading]], keys: Sequence[int]) -> str:
    """Return SQL for the finding of a deletion that may miss its row, or hit another. Without a key, all columns find it."""
    cases = [
        f"WHEN {reading.condition} AND ({condition}) THEN '{kind}:{index}'"
        for index in keys or range(len(readings))
        for reading in readings[index]
        for kind, condition in reading.value.doubts.items()
        if kind in problems.DAMAGE
    ]
    return f"CASE {' '.join(cases)} ELSE '' END" if cases else "''"


def _findings(readings: Sequence[Sequence[_Reading]], has_origins: bool) -> str:
    """Return SQL that names, per kind of problem, the first column that has it.

    Damaged text is named in every column, because the user can accept it in one of them.
    """
    cases: dict[tuple[str, int], list[str]] = {}
    for index, of_column in enumerate(readings):
        for reading in of_column:
            text, value = reading.text, reading.value
            conditions = dict(value.doubts)
            if value.sql != text:
                is_other = f"({value.is_null}) OR ({value.is_placeholder})"
                conditions[problems.VALUE] = f"c{index} IS NULL AND {text} IS NOT NULL AND NOT ({is_other})"
            if value.default is not None:
                conditions |= {
                    problems.NULL_OR_DEFAULT: f"{value.sql} = {value.default}",
                    KEEPS_NULLS: f"{text} IS NULL",
                }
            if not has_origins and value.is_placeholder != "false":
                conditions[problems.TOAST] = value.is_placeholder
            for kind, condition in conditions.items():
                cases.setdefault((kind, index if kind == problems.GARBLED else 0), []).append(
                    f"WHEN {reading.condition} AND ({condition}) THEN '{kind}:{index}'"
                )
    kinds = (f", CASE {' '.join(each)} END" for each in cases.values())
    return f"concat_ws(','{''.join(kinds)})" if cases else "''"
