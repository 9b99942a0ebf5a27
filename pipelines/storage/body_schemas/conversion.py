"""Generate SQL that converts a parsed body to its columns, and reports each value that the conversion would change.

Every decoder yields an outcome, which is a struct. If the body cannot be read at all, only its `error` is set. Otherwise
it has `fields`, in which each value that does not fit is NULL, and `problems`, which is an array with the path, the
cause and the text of each such value. A path leaves out array positions and map keys.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from pyspark.sql import types as t

from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal

ROUNDING_ADVICE = "widen its type or pass --allow-rounding"
# In an error about single values, each description starts with the first text, and the second separates them.
FIELD_PREFIX, SEPARATOR = "the field ", "; "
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
        is_null: Whether the conversion has already made such a value NULL.
    """

    fails: str
    problem: str
    found: str = "NULL"
    is_null: bool = False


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

    @property
    def is_rejected(self) -> str:
        """SQL that is true if the conversion has turned a value into NULL."""
        return f"{self.value} IS NULL AND {self.raw} IS NOT NULL"


# Converts a value that is not a struct, array or map.
Rule = Callable[[Slot], Scalar]


def bind(name: str, value: str, body: str) -> str:
    """Return SQL that evaluates `value` once and `body` with it as `name`. Spark would repeat an inlined expression."""
    # Unlike `transform`, the last function of `aggregate` does not copy its result.
    return f"aggregate(array(), {value}, (a, b) -> a, {name} -> {body})"


def failure(error: str) -> str:
    """Return SQL for the outcome whose error is the SQL expression `error`."""
    return f"named_struct('fields', NULL, 'error', {error}, 'problems', NULL)"


def shortened(text: str) -> str:
    """Return SQL that shortens the string expression `text` for an error message."""
    return f"concat(left({text}, {_SHOWN_CHARACTERS}), IF(length({text}) > {_SHOWN_CHARACTERS}, '...', ''))"


def convert_sql(
    raw: str,
    source: t.DataType,
    target: t.StructType,
    rule: Rule,
    show: Callable[[str], str] | None = None,
    earlier: str | None = None,
    keeps_types: bool = False,
) -> str:
    """Return SQL for the outcome of converting the struct `raw`. Fields that `source` lacks are NULL.

    Args:
        raw: A variable, or a field of one, that is not NULL.
        show: Generates the SQL that displays an offending value.
        earlier: SQL for the problems of the values that are already NULL in `raw`.
        keeps_types: Whether the rule gives each value the type that it has in `raw`.
    """
    checks = _Checks()
    fields = _convert(Slot(raw, "v", source, target), "", rule, checks)
    problems = [earlier] if earlier else []
    problems += [f"filter({checks.listed_sql()}, q -> q IS NOT NULL)"] if checks else []
    found = _concatenated(problems) if problems else "CAST(array() AS ARRAY<ARRAY<STRING>>)"
    shown = f"transform({found}, q -> array(q[0], q[1], {show('q[2]')}))" if show else found
    kept = (
        "v" if fields.checked == "v" else f"IF(array_max({checks.listed_sql()}) IS NULL, v, {fields.checked})"
    )
    outcome = f"named_struct('fields', {kept}, 'error', CAST(NULL AS STRING), 'problems', {shown})"
    outcome = bind("p", checks.sql(), outcome) if checks else outcome
    if keeps_types:
        # Spark analyzes the two functions at once. Nested, they would exceed spark.sql.analyzer.maxIterations sooner.
        return f"aggregate(array(1), {raw}, (a, b) -> {fields.sql}, v -> {outcome})"
    return bind("v", fields.sql, outcome)


def described_sql(outcome: str) -> str:
    """Return SQL that reduces an outcome to `fields` and an `error`, which names the first problem at each path."""
    text = f"concat_ws(': ', concat('{FIELD_PREFIX}', q[0], ' ', q[1]), {shortened('q[2]')})"
    first = f"transform(filter(o.problems, q -> q[0] = path), q -> {text})[0]"
    texts = f"transform(array_distinct(transform(o.problems, q -> q[0])), path -> {first})"
    error = f"IF(size(o.problems) > 0, array_join({texts}, '{SEPARATOR}'), o.error)"
    return bind("o", outcome, f"named_struct('fields', o.fields, 'error', {error})")


def scalar_types(data_type: t.DataType) -> Iterator[t.DataType]:
    """Yield the type of every value that is not a struct, array or map, at any depth."""
    if isinstance(data_type, t.StructType):
        for each in data_type:
            yield from scalar_types(each.dataType)
    elif isinstance(data_type, t.ArrayType):
        yield from scalar_types(data_type.elementType)
    elif isinstance(data_type, t.MapType):
        yield from scalar_types(data_type.valueType)
    else:
        yield data_type


@dataclass(frozen=True)
class _Converted:
    """SQL for a converted value, and for the same value with NULL in each place that fails a check.

    `checked` refers to the slot's `value` and to the variable `p` of its `_Checks`, so no check is written twice.
    """

    sql: str
    checked: str


@dataclass
class _Checks:
    """The checks of a body, or of one item of an array or map. Each is NULL or an array of a path, a cause and a value.

    The variable `p` holds their results: those of single values in the array `s`, and those of each array's or map's
    items in `a0`, `a1` and so on.
    """

    _arrays: list[str] = field(default_factory=list)
    _singles: list[str] = field(default_factory=list)
    _size: int = 0
    _items: list[tuple[str, _Checks]] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self._size or self._items)

    def add(self, problems: Sequence[str]) -> str:
        """Add the checks of one value, and return SQL for the first that fails."""
        self._singles.append(_first(problems))
        self._size += 1
        return f"p.s[{self._size - 1}]"

    def add_array(self, problems: str, size: int) -> list[str]:
        """Add SQL for an array with one result per value, and return SQL for each result."""
        self._arrays, self._singles = [*self._all_arrays(), problems], []
        self._size += size
        return [f"p.s[{index}]" for index in range(self._size - size, self._size)]

    def add_items(self, raw_items: str, items: str, checks: _Checks) -> str:
        """Add the checks of each item `x` and its converted value `y`, and return SQL for the array of their results."""
        self._items.append(
            (f"coalesce(zip_with({raw_items}, {items}, (x, y) -> {checks.sql()}), array())", checks)
        )
        return f"p.a{len(self._items) - 1}"

    def sql(self) -> str:
        """Return SQL for the value of `p`."""
        own = [f"{_concatenated(self._all_arrays())} s"] if self._size else []
        items = (f"{results} a{index}" for index, (results, _) in enumerate(self._items))
        return f"struct({', '.join([*own, *items])})"

    def listed_sql(self) -> str:
        """Return SQL for one array of all results in `p`."""
        return _concatenated(list(self._results("p", is_array=False)))

    def _results(self, holder: str, is_array: bool) -> Iterator[str]:
        def of(name: str) -> str:
            return f"flatten({holder}.{name})" if is_array else f"{holder}.{name}"

        if self._size:
            yield of("s")
        for index, (_, checks) in enumerate(self._items):
            yield from checks._results(of(f"a{index}"), is_array=True)

    def _all_arrays(self) -> list[str]:
        return [*self._arrays, f"array({', '.join(self._singles)})"] if self._singles else self._arrays


def _convert(slot: Slot, path: str, rule: Rule, checks: _Checks) -> _Converted:
    """Convert a value, and add its checks to `checks`."""
    source, target = slot.source, slot.target
    if isinstance(source, t.StructType) and isinstance(target, t.StructType):
        return _convert_struct(slot, source, target, path, rule, checks)
    if isinstance(source, t.ArrayType) and isinstance(target, t.ArrayType):
        items = Slot(slot.raw, slot.value, source.elementType, target.elementType)
        item, checked = _convert_items(items, path, rule, checks)
        return _Converted(slot.raw if item == "x" else f"transform({slot.raw}, x -> {item})", checked)
    if isinstance(source, t.MapType) and isinstance(target, t.MapType):
        return _convert_map(slot, source, target, path, rule, checks)
    scalar = rule(slot)
    if not scalar.checks:
        return _Converted(scalar.sql, slot.value)
    problem = checks.add([_problem(text_literal(path), check) for check in scalar.checks])
    return _Converted(scalar.sql, _checked(slot.value, scalar.checks, problem))


def _convert_items(items: Slot, path: str, rule: Rule, checks: _Checks) -> tuple[str, str]:
    """Return SQL for the converted item `x`, and for the checked array. `items` has the arrays and their items' types."""
    of_item = _Checks()
    item = _convert(Slot("x", "y", items.source, items.target), path, rule, of_item)
    if not of_item:
        return item.sql, items.value
    results = checks.add_items(items.raw, items.value, of_item)
    if item.checked == "y":
        return item.sql, items.value
    return item.sql, f"zip_with({items.value}, {results}, (y, p) -> {item.checked})"


def _convert_map(
    slot: Slot, source: t.MapType, target: t.MapType, path: str, rule: Rule, checks: _Checks
) -> _Converted:
    """A map cannot have a NULL key, so one that does not fit costs the whole map."""
    values = Slot(f"map_values({slot.raw})", f"map_values({slot.value})", source.valueType, target.valueType)
    keys, key = f"map_keys({slot.raw})", rule(Slot("x", "y", source.keyType, target.keyType))
    repeated = Check(f"size(array_distinct({keys})) < size({keys})", "has the same key twice")
    problems = [_problem(text_literal(path), repeated)]
    if key.checks:
        converted = keys if key.sql == "x" else f"transform({keys}, x -> {key.sql})"
        first = _first([_problem(text_literal(path), check) for check in key.checks])
        problems.append(f"array_min(zip_with({keys}, {converted}, (x, y) -> {first}))")
    problem = checks.add(problems)
    item, checked = _convert_items(values, path, rule, checks)
    sql = slot.raw if item == "x" else f"transform_values({slot.raw}, (k, x) -> {item})"
    if source.keyType != target.keyType:
        # A repeated or NULL key would make transform_keys fail the query.
        sql = f"IF({repeated.fails}, NULL, transform_keys({sql}, (x, y) -> coalesce({key.sql}, x)))"
    whole = slot.value if checked == values.value else f"map_from_arrays(map_keys({slot.value}), {checked})"
    return _Converted(sql, f"IF({problem} IS NULL, {whole}, NULL)")


def _convert_struct(
    slot: Slot, source: t.StructType, target: t.StructType, path: str, rule: Rule, checks: _Checks
) -> _Converted:
    values = {name: f"{slot.value}.{quoted_name(name)}" for name in target.names}
    children = {
        each.name: Slot(
            f"{slot.raw}.{quoted_name(each.name)}",
            values[each.name],
            each.dataType,
            target[each.name].dataType,
        )
        for each in source
    }
    prefix = f"{path}." if path else ""
    converted, shared = _convert_groups(children, prefix, rule, checks)
    for name, child in children.items():
        if name not in converted:
            converted[name] = _convert(child, prefix + name, rule, checks)
        if not target[name].nullable:
            is_missing = f"{child.value} IS NULL AND {slot.raw} IS NOT NULL"
            checks.add(
                [_problem(text_literal(prefix + name), Check(is_missing, "is missing, but is required"))]
            )
    checked = values | {name: each.checked for name, each in converted.items()}
    whole = (
        slot.value if checked == values else f"IF({slot.value} IS NULL, NULL, {_struct(checked, slot.value)})"
    )
    if source.names == target.names and all(converted[name].sql == children[name].raw for name in children):
        return _Converted(slot.raw, whole)
    sqls = dict.fromkeys(values, "NULL") | {name: each.sql for name, each in converted.items()}
    struct = _struct(sqls, slot.raw)
    if shared:
        struct = bind("g", f"struct({', '.join(shared)})", struct)
    return _Converted(f"IF({slot.raw} IS NULL, NULL, {struct})", whole)


def _convert_groups(
    children: Mapping[str, Slot], prefix: str, rule: Rule, checks: _Checks
) -> tuple[dict[str, _Converted], list[str]]:
    """Convert a struct's scalars of the same type in one loop. Metastores limit a view's SQL, Derby to 32,700 characters.

    Returns those fields by name, and the columns of the struct `g` to which their SQL refers.
    """
    groups: dict[tuple[t.DataType, t.DataType], dict[str, Slot]] = {}
    for name, child in children.items():
        if not isinstance(child.source, t.StructType | t.ArrayType | t.MapType):
            groups.setdefault((child.source, child.target), {})[name] = child
    converted: dict[str, _Converted] = {}
    shared: list[str] = []
    for types, group in groups.items():
        if len(group) < _MIN_GROUP:
            continue
        values, checked = [each.raw for each in group.values()], [each.value for each in group.values()]
        if (item := rule(Slot("x", "y", *types)).sql) != "x":
            column = f"t{len(shared)}"
            shared.append(f"transform(array({', '.join(values)}), x -> {item}) AS {column}")
            values = [f"g.{column}[{index}]" for index in range(len(group))]
        if own := rule(Slot("f.x", "f.y", *types)).checks:
            rows = (
                f"({text_literal(prefix + name)} n, {each.raw} x, {each.value} y)"
                for name, each in group.items()
            )
            first = _first([_problem("f.n", check) for check in own])
            problems = checks.add_array(f"transform(array({', '.join(rows)}), f -> {first})", len(group))
            checked = [_checked(value, own, each) for value, each in zip(checked, problems, strict=True)]
        converted |= zip(group, map(_Converted, values, checked, strict=True), strict=True)
    return converted, shared


def _checked(value: str, checks: Sequence[Check], problem: str) -> str:
    return value if all(each.is_null for each in checks) else f"IF({problem} IS NULL, {value}, NULL)"


def _struct(values: Mapping[str, str], origin: str) -> str:
    """Return SQL for a struct. A value that is the field of the same name in `origin` needs no alias."""
    named = ((sql, quoted_name(name)) for name, sql in values.items())
    return (
        f"struct({', '.join(sql if sql == f'{origin}.{name}' else f'{sql} {name}' for sql, name in named)})"
    )


def _problem(path_sql: str, check: Check) -> str:
    return f"IF({check.fails}, array({path_sql}, {text_literal(check.problem)}, {check.found}), NULL)"


def _first(problems: Sequence[str]) -> str:
    return problems[0] if len(problems) == 1 else f"coalesce({', '.join(problems)})"


def _concatenated(arrays: Sequence[str]) -> str:
    return arrays[0] if len(arrays) == 1 else f"concat({', '.join(arrays)})"
