"""Generate SQL that converts a parsed body to its columns, and reports a value that the conversion would change.

Every decoder yields an outcome: a struct of `fields` and `error`, exactly one of which is NULL.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from pyspark.sql import types as t

from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal

ROUNDING_ADVICE = "widen its type or pass --allow-rounding"
_SHOWN_CHARACTERS = 60
# Fewer fields of one type are converted individually, which is faster.
_MIN_GROUP = 4


@dataclass(frozen=True)
class Check:
    """One way in which a value can fail to fit.

    Attributes:
        fails: SQL that is true if the value does not fit.
        problem: The text that follows "the field NAME".
        found: SQL for the offending value as a string.
    """

    fails: str
    problem: str
    found: str = "NULL"


@dataclass(frozen=True)
class Scalar:
    """SQL that converts one parsed value, and the checks of the result."""

    sql: str
    checks: Sequence[Check] = ()


@dataclass(frozen=True)
class Slot:
    """One position in a body.

    Attributes:
        raw: SQL for the parsed value.
        value: SQL for the converted value. Only checks can refer to it.
        source: The field's type in the schema version that parsed the body.
        target: The field's type in the view.
    """

    raw: str
    value: str
    source: t.DataType
    target: t.DataType


# Converts a value that is not a struct, array or map.
Rule = Callable[[Slot], Scalar]


def bind(name: str, value: str, body: str) -> str:
    """Return SQL that evaluates `value` once and `body` with it as `name`. Spark would repeat an inlined expression."""
    return f"transform(array({value}), {name} -> {body})[0]"


def failure(error: str) -> str:
    """Return SQL for the outcome whose error is the SQL expression `error`."""
    return f"named_struct('fields', NULL, 'error', {error})"


def shortened(text: str) -> str:
    """Return SQL that shortens the string expression `text` for an error message."""
    return f"concat(left({text}, {_SHOWN_CHARACTERS}), IF(length({text}) > {_SHOWN_CHARACTERS}, '...', ''))"


def convert_sql(
    raw: str, source: t.DataType, target: t.StructType, rule: Rule, show: Callable[[str], str] = str
) -> str:
    """Return SQL for the outcome of converting the struct `raw`. Fields that `source` lacks are NULL.

    Args:
        raw: A variable, or a field of one, that is not NULL.
        show: Generates the SQL that displays an offending value.
    """
    fields, problems = _convert(Slot(raw, "v", source, target), "", rule)
    if not problems:
        return f"named_struct('fields', {fields}, 'error', CAST(NULL AS STRING))"
    found = bind("found", show("problem[2]"), shortened("found"))
    error = f"IF(problem IS NULL, NULL, concat_ws(': ', concat('the field ', problem[0], ' ', problem[1]), {found}))"
    outcome = f"named_struct('fields', IF(problem IS NULL, v, NULL), 'error', {error})"
    return bind("v", fields, bind("problem", _first(problems), outcome))


def scalar_types(data_type: t.DataType) -> Iterator[t.DataType]:
    """Yield the type of every value that is not a struct, array or map, at any depth."""
    if isinstance(data_type, t.StructType):
        for field in data_type:
            yield from scalar_types(field.dataType)
    elif isinstance(data_type, t.ArrayType):
        yield from scalar_types(data_type.elementType)
    elif isinstance(data_type, t.MapType):
        yield from scalar_types(data_type.valueType)
    else:
        yield data_type


def _convert(slot: Slot, path: str, rule: Rule) -> tuple[str, list[str]]:
    """Return SQL for the converted value, and expressions that are NULL or an array of a field, a problem and a value."""
    source, target = slot.source, slot.target
    if isinstance(source, t.StructType) and isinstance(target, t.StructType):
        return _convert_struct(slot, source, target, path, rule)
    if isinstance(source, t.ArrayType) and isinstance(target, t.ArrayType):
        item, problems = _convert(Slot("x", "y", source.elementType, target.elementType), path, rule)
        sql = slot.raw if item == "x" else f"transform({slot.raw}, x -> {item})"
        return sql, _in_any_item(slot.raw, slot.value, problems)
    if isinstance(source, t.MapType) and isinstance(target, t.MapType):
        return _convert_map(slot, source, target, path, rule)
    scalar = rule(slot)
    return scalar.sql, [_problem(text_literal(path), check) for check in scalar.checks]


def _convert_map(
    slot: Slot, source: t.MapType, target: t.MapType, path: str, rule: Rule
) -> tuple[str, list[str]]:
    item, in_item = _convert(Slot("x", "y", source.valueType, target.valueType), path, rule)
    sql = slot.raw if item == "x" else f"transform_values({slot.raw}, (k, x) -> {item})"
    keys = f"map_keys({slot.raw})"
    repeated = Check(f"size(array_distinct({keys})) < size({keys})", "has the same key twice")
    problems = [_problem(text_literal(path), repeated)]
    if source.keyType != target.keyType:
        key, in_key = _convert(Slot("x", "y", source.keyType, target.keyType), path, rule)
        # A repeated or NULL key would make transform_keys fail the query.
        sql = f"IF({repeated.fails}, NULL, transform_keys({sql}, (x, y) -> coalesce({key}, x)))"
        problems += _in_any_item(keys, f"transform({keys}, x -> {key})", in_key)
    return sql, problems + _in_any_item(f"map_values({slot.raw})", f"map_values({slot.value})", in_item)


def _convert_struct(
    slot: Slot, source: t.StructType, target: t.StructType, path: str, rule: Rule
) -> tuple[str, list[str]]:
    children = {
        field.name: Slot(
            f"{slot.raw}.{quoted_name(field.name)}",
            f"{slot.value}.{quoted_name(field.name)}",
            field.dataType,
            target[field.name].dataType,
        )
        for field in source
    }
    prefix = f"{path}." if path else ""
    values, shared, problems = _convert_groups(children, prefix, rule)
    for name, child in children.items():
        if name not in values:
            values[name], found = _convert(child, prefix + name, rule)
            problems += found
    for name, child in children.items():
        if not target[name].nullable:
            is_missing = Check(
                f"{child.value} IS NULL AND {slot.raw} IS NOT NULL", "is missing, but is required"
            )
            problems.append(_problem(text_literal(prefix + name), is_missing))
    if source.names == target.names and all(values[name] == child.raw for name, child in children.items()):
        return slot.raw, problems
    arguments = ", ".join(f"{text_literal(name)}, {values.get(name, 'NULL')}" for name in target.names)
    struct = f"named_struct({arguments})"
    if shared:
        struct = bind("g", f"struct({', '.join(shared)})", struct)
    return f"IF({slot.raw} IS NULL, NULL, {struct})", problems


def _convert_groups(
    children: Mapping[str, Slot], prefix: str, rule: Rule
) -> tuple[dict[str, str], list[str], list[str]]:
    """Convert a struct's scalars of the same type in one loop. Metastores limit a view's SQL, Derby to 32,700 characters.

    Returns the SQL of those fields by name, the columns of the struct `g` to which it refers, and the problems.
    """
    groups: dict[tuple[t.DataType, t.DataType], dict[str, Slot]] = {}
    for name, child in children.items():
        if not isinstance(child.source, t.StructType | t.ArrayType | t.MapType):
            groups.setdefault((child.source, child.target), {})[name] = child
    values: dict[str, str] = {}
    shared: list[str] = []
    problems = []
    for types, group in groups.items():
        if len(group) < _MIN_GROUP:
            continue
        if (item := rule(Slot("x", "y", *types)).sql) == "x":
            values |= {name: child.raw for name, child in group.items()}
        else:
            column = f"t{len(shared)}"
            shared.append(
                f"transform(array({', '.join(each.raw for each in group.values())}), x -> {item}) AS {column}"
            )
            values |= {name: f"g.{column}[{index}]" for index, name in enumerate(group)}
        if checks := rule(Slot("f.x", "f.y", *types)).checks:
            rows = (
                f"({text_literal(prefix + name)} n, {each.raw} x, {each.value} y)"
                for name, each in group.items()
            )
            first = _first([_problem("f.n", check) for check in checks])
            problems.append(f"array_min(transform(array({', '.join(rows)}), f -> {first}))")
    return values, shared, problems


def _problem(path_sql: str, check: Check) -> str:
    return f"IF({check.fails}, array({path_sql}, {text_literal(check.problem)}, {check.found}), NULL)"


def _in_any_item(raw_items: str, items: str, problems: Sequence[str]) -> list[str]:
    return [f"array_min(zip_with({raw_items}, {items}, (x, y) -> {_first(problems)}))"] if problems else []


def _first(problems: Sequence[str]) -> str:
    return f"coalesce({', '.join(problems)})"
