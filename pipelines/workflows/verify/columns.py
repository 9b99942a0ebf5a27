"""Pair a MySQL table's columns with those in the lake, and write SQL that gives equal values the same form on both sides."""

from collections.abc import Collection
from dataclasses import dataclass

from commitlake.pipelines.lake.feeds.formats import canal
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.events import Shape, ShapeField
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn, SourceTable
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.pipelines.workflows.snapshots.choice import as_canal_sends_it

_EXACT = ("integer", "bits", "boolean", "decimal")
_JSON_TOKEN = text_literal(r'"[^"\\]*+(?:\\.[^"\\]*+)*+"|[^"\[\]{}:,]++|[\[\]{}]')


@dataclass(frozen=True)
class ComparedColumn:
    """A column that both sides have.

    Attributes:
        name: Its name in MySQL. `stored_as` is that in the Delta table.
        kind: Its type in MySQL.
        source_form: A template of SQL that turns MySQL's value into the common form. `lake_form` does so for the lake's.
    """

    name: str
    stored_as: str
    kind: ColumnType
    source_form: str
    lake_form: str

    def of_source(self, text: str) -> tuple[str, str]:
        """Return SQL for the value in a text of `read_texts`, and for the condition that no Delta column can hold it."""
        shown = ShapeField(self.name, self.kind)
        column, shape = SourceColumn(self.name, self.kind), Shape(0, "canal", (shown,), ())
        value = canal.decode(text, shown, column, shape, "UTC")
        # A zero date stands for NULL, but one with only some zeros does not.
        is_zero = f"({value.is_null}) AND NOT {text} RLIKE '[1-9]'"
        is_unfit = f"{text} IS NOT NULL AND ({value.sql}) IS NULL AND NOT ({is_zero})"
        return self.source_form.replace("VALUE", value.sql), is_unfit

    def of_lake(self, value: str) -> str:
        return self.lake_form.replace("VALUE", value)


def pair_columns(
    table: LoadedTable, state: SourceTable, garbled: Collection[str] = (), is_converted: bool = False
) -> tuple[list[ComparedColumn], dict[str, str]]:
    """Return the columns that can be compared, and the reason for each of the others.

    Args:
        garbled: The columns whose labels MySQL's description garbles.
        is_converted: Whether the connector has mapped MySQL's types to its own, as Debezium does.
    """
    compared, skipped = [], {}
    for name, declared in table.columns.items():
        kind, stored = parse_type(declared), state.column(name)
        if stored is None or stored.stored_as is None:
            skipped[name] = "only MySQL has it"
        elif name in garbled:
            skipped[name] = "MySQL's description garbles one of its labels"
        elif (forms := common_forms(kind, stored.type)) is None:
            skipped[name] = _other_type(declared, stored.type)
        elif is_converted and kind.family in ("datetime", "time") and stored.type.scale < kind.scale:
            skipped[name] = "Debezium's time.precision.mode cuts it to milliseconds"
        else:
            compared.append(ComparedColumn(name, stored.stored_as, kind, *forms))
    shown = {name.lower() for name in table.columns}
    skipped |= {each.name: "only the lake has it" for each in state.columns if each.name.lower() not in shown}
    return compared, skipped


def structure_differences(table: LoadedTable, state: SourceTable, may_be_hidden: bool) -> dict[str, str]:
    """Say how each column of a Canal table differs from MySQL's, other than those that Canal may filter out.

    Args:
        may_be_hidden: Whether MySQL may have columns that the account cannot see.
    """
    found, shown = {}, {name.lower() for name in table.columns}
    for name, declared in as_canal_sends_it(table, state).columns.items():
        if (stored := state.column(name)) is None:
            found[name] = "only MySQL has it"
        elif common_forms(parse_type(declared), stored.type) is None:
            found[name] = _other_type(declared, stored.type)
    extra = (each.name for each in state.columns if each.name.lower() not in shown and not may_be_hidden)
    return found | dict.fromkeys(extra, "only the lake has it")


def _other_type(declared: str, lake: ColumnType) -> str:
    return f"it is {declared.partition('(')[0]} in MySQL and {lake.sql} in the lake"


def common_forms(source: ColumnType, lake: ColumnType) -> tuple[str, str] | None:
    """Return each side's template, or None if the lake's type is no way to store MySQL's values.

    Canal's tables have MySQL's types. Debezium's depend on its settings, and on whether a row came from its snapshot.
    """
    if source.family == "json" and lake.sql == "string":
        return _JSON, _JSON
    if source.family == "time" != lake.family:  # as text, it has another notation
        return None
    if source.sql == lake.sql and (source.family, source.sql) != ("decimal", "string"):
        return "VALUE", "VALUE"
    if source.family in _EXACT and (
        lake.family in _EXACT or (source.family, lake.family) == ("decimal", "text")
    ):
        return _digits(source), _digits(lake)
    if source.family == lake.family == "float":
        return "VALUE", f"CAST(VALUE AS {source.sql})"
    return None


def _digits(kind: ColumnType) -> str:
    """Return a number as text, without zeros at the end of its fraction."""
    if kind.family in ("decimal", "text"):
        return "regexp_replace(CAST(VALUE AS STRING), '[.]0*$|(?<=[.][0-9]{0,64}[1-9])0+$', '')"
    return "CAST(CAST(VALUE AS INT) AS STRING)" if kind.family == "boolean" else "CAST(VALUE AS STRING)"


# MySQL, Canal and Debezium each have their own spaces, escapes and notation of numbers. A number is therefore taken as a
# double, unless it is an integer that no double holds. Invalid JSON stays as it is, and an empty value is JSON's null.
_NUMBER = """IF(
    token RLIKE '^-?[0-9]{16,20}$' AND NOT coalesce(try_cast(double(token) AS BIGINT) = try_cast(token AS BIGINT), false),
    token, string(double(token)))"""
_JSON = f"""coalesce(array_join(transform(
    regexp_extract_all(get_json_object(concat('[', IF(VALUE = '', 'null', VALUE), ']'), '$'), {_JSON_TOKEN}, 0),
    token -> IF(token RLIKE '^-?[0-9]', {_NUMBER}, token)), ' '), VALUE)"""
