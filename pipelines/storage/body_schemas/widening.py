"""Widen an inferred schema until it holds the values of further bodies.

Types only ever move towards STRING, which holds any value, so a body that once fitted keeps fitting. A field gets its column
with its first value that is neither null nor empty, because a guessed type could not be narrowed later.

An established column never becomes a STRING, which sorts differently. A body that contradicts it gets a `body_error`.
"""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.json_references import KEY
from commitlake.pipelines.storage.body_schemas.parsing import is_usable_name
from commitlake.pipelines.storage.body_schemas.proposal import (
    RARE_SHARE,
    all_values,
    has_data_keys,
    number_type,
)
from commitlake.pipelines.storage.body_schemas.shapes import MAX_KEYS, Shape
from commitlake.pipelines.storage.body_schemas.versions import FieldPath

_NUMBERS = {"integer", "fraction"}
_BIGINT_DIGITS = 19
# A double holds every integer up to the first, and every fraction that is written with up to the second many characters.
_EXACT_INTEGER, _EXACT_CHARACTERS = 2**53, 16
# Whole bodies cannot become a map, so only this many rare top-level keys that look like ids get columns.
MAX_ID_COLUMNS = 100
_ID = re.compile("[0-9].*[0-9]|.@", re.DOTALL)
# Stands for the further ones in the result of `unknown_parts`. No column can have this name.
_MORE_IDS = "${ids}"
# A column is established by this many earlier values. Values that arrive with the strays must also outnumber them.
ESTABLISHED_VALUES, _VALUES_PER_STRAY = 100, 9
# The trait of a shape that stands for a table's rows, which cannot get a `body_error` afterwards.
IS_STORED = "stored"
_FAMILIES = {
    t.NumericType: _NUMBERS,
    t.BooleanType: {"boolean"},
    t.ArrayType: {"array"},
    t.StructType: {"object"},
    t.MapType: {"object"},
}

# Returns whether a known column is established, given the number of values that contradict it.
EstablishedTest = Callable[[FieldPath, int], bool]


@dataclass
class Widened:
    """A schema that holds the examined values.

    Attributes:
        left_out: Describes each field that cannot be a column.
    """

    fields: t.StructType
    left_out: list[str] = field(default_factory=list)


def widen(
    known: t.StructType,
    found: Shape,
    recent: Shape | None = None,
    is_established: EstablishedTest = lambda path, strays: False,
) -> Widened:
    """Add the new fields of `found` after the `known` ones, and widen the types that do not hold its values.

    Args:
        found: The bodies, or only their parts that `unknown_parts` returns.
        recent: Whole bodies, which show whether the keys of a growing struct are data. It then becomes a map.
    """
    widener = _Widener(is_established)
    return Widened(widener.struct_of(known, found, recent or Shape(), ()), widener.left_out)


def values_to_outweigh(strays: int) -> int:
    """Return how many values of one type establish a column, if they arrive together with some of other types."""
    return max(ESTABLISHED_VALUES, _VALUES_PER_STRAY * strays)


def _only(found: Shape, kinds: set[str]) -> tuple[Shape, int]:
    """Leave out the values of other kinds, and count them. A quoted number counts as a number."""
    kept = Shape()
    kept.merge(found)
    if kinds == _NUMBERS and found.quoted:
        kept.merge(found.quoted)
    kept.kinds = Counter({kind: count for kind, count in kept.kinds.items() if kind in kinds})
    return kept, found.kinds.total() - kept.kinds.total()


def _can_stray(found: Shape, kinds: set[str]) -> bool:
    return not any(found.traits[f"{IS_STORED} {kind}"] for kind in found.kinds.keys() - kinds)


def _dotted(path: FieldPath) -> str:
    return ".".join(name for name in path if name is not None)


class _Widener:
    """Chooses types, and collects the fields that it leaves out."""

    def __init__(self, is_established: EstablishedTest) -> None:
        self._is_established = is_established
        self.left_out: list[str] = []

    def struct_of(self, known: t.StructType, found: Shape, recent: Shape, prefix: FieldPath) -> t.StructType:
        types = {each.name: each.dataType for each in known}
        spellings = {name.lower(): name for name in types}
        for name in sorted(found.fields, key=lambda name: -found.fields[name].kinds.total()):
            spellings.setdefault(name.lower(), name)
        ids = set() if prefix else _surplus_ids(known, found)
        if ids:
            self.left_out.append(f"the top-level keys that look like ids, after the first {MAX_ID_COLUMNS}")
        for name, shape in found.fields.items():
            at = (*prefix, name)
            path = _dotted(at)
            data_type = self._type_of(types.get(name), shape, recent.fields.get(name, Shape()), at)
            if data_type is None or name in ids:
                continue
            if not is_usable_name(name) or not name.isprintable():
                self.left_out.append(f"{path!r}, whose name cannot be a column")
            elif spellings[name.lower()] != name:
                self.left_out.append(f"{path}, which differs from {spellings[name.lower()]} only in case")
            elif name in types or len(types) < MAX_KEYS or prefix:
                types[name] = data_type
        if not prefix and (found.overflow or (len(types) >= MAX_KEYS and found.fields.keys() - types.keys())):
            self.left_out.append(f"the top-level fields after the first {MAX_KEYS:,}")
        return t.StructType([t.StructField(name, data_type) for name, data_type in types.items()])

    def _type_of(
        self, known: t.DataType | None, found: Shape, recent: Shape, path: FieldPath
    ) -> t.DataType | None:
        holding = self._holding(known, found, recent, path)
        if not isinstance(holding, t.StringType) or isinstance(known, t.StringType):
            return holding
        for data_type, kinds in _FAMILIES.items():
            if not (known is None or isinstance(known, data_type)) or not _can_stray(found, kinds):
                continue
            kept, strays = _only(found, kinds)
            # Quoted numbers do not count here, so that text which is mostly digits, such as postal codes, stays text.
            is_common = sum(found.kinds[kind] for kind in kinds) >= values_to_outweigh(strays)
            if is_common or (known is not None and self._is_established(path, strays)):
                wider = self._holding(known, kept, recent, path)
                return known if known is not None and isinstance(wider, t.StringType) else wider
        return holding

    def _holding(
        self, known: t.DataType | None, found: Shape, recent: Shape, path: FieldPath
    ) -> t.DataType | None:
        # A field that has only ever had strings, such as postal codes, is text.
        if isinstance(known, t.NumericType) or found.kinds.keys() & _NUMBERS:
            found = found.unquoted()
        kinds = set(found.kinds)
        if not kinds:
            if known is None and found.traits["reference"]:
                self.left_out.append(
                    f"{_dotted(path)}, which has only fastjson's {KEY} to an enclosing or unknown object"
                )
            return known
        if kinds == {"object"} and isinstance(known, t.StructType | t.MapType | None):
            return self._object_type(known, found, recent, path)
        if kinds == {"array"} and isinstance(known, t.ArrayType | None):
            known_items = None if known is None else known.elementType
            items = self._type_of(known_items, found.items or Shape(), recent.items or Shape(), (*path, None))
            return None if items is None else t.ArrayType(items)
        if kinds == {"boolean"} and isinstance(known, t.BooleanType | None):
            return t.BooleanType()
        if kinds <= _NUMBERS and isinstance(known, t.NumericType | None):
            return _wider_number(known, found)
        return t.StringType()

    def _object_type(
        self, known: t.StructType | t.MapType | None, found: Shape, recent: Shape, path: FieldPath
    ) -> t.DataType | None:
        if isinstance(known, t.MapType):
            values: t.DataType | None = known.valueType
        else:
            before, struct = len(self.left_out), known or t.StructType()
            grown = self.struct_of(struct, found, recent, path)
            whole = found if known is None else recent
            has_new_data_keys = len(grown) > len(struct) and bool(whole.fields) and has_data_keys(whole)
            if not (found.overflow or len(grown) > MAX_KEYS or has_new_data_keys):
                return grown or None
            del self.left_out[before:]  # any text can be a key
            values = _common_type([each.dataType for each in struct])
        values = self._type_of(values, all_values(found), all_values(recent), (*path, None))
        return None if values is None else t.MapType(t.StringType(), values)


def id_columns(fields: t.StructType) -> set[str]:
    """Return the names that look like ids, because they have several digits or are email addresses."""
    return set(filter(_ID.search, fields.names))


def _surplus_ids(known: t.StructType, found: Shape) -> set[str]:
    """Return the rare keys beyond MAX_ID_COLUMNS. Once a schema has that many, `unknown_parts` decides for each body."""
    columns, rare = id_columns(known), RARE_SHARE * found.kinds["object"]
    if len(columns) >= MAX_ID_COLUMNS:
        return found.fields.keys() & {_MORE_IDS}
    new = [
        name
        for name, shape in found.fields.items()
        if _ID.search(name) and name not in columns and shape.kinds
    ]
    new.sort(key=lambda name: -found.fields[name].kinds.total())
    return {name for name in new[MAX_ID_COLUMNS - len(columns) :] if found.fields[name].kinds.total() < rare}


def _wider_number(known: t.DataType | None, found: Shape) -> t.DataType:
    if isinstance(known, t.DoubleType):
        return t.StringType() if found.traits["beyond double"] else known
    if isinstance(known, t.DecimalType):
        found = replace(found, scale=max(found.scale, known.scale), kinds=found.kinds.copy())
        found.traits = found.traits.copy()
        found.kinds["fraction"] = found.traits["beyond double"] = 1
    if known is not None:  # its earlier values may have expired
        digits = known.precision - known.scale if isinstance(known, t.DecimalType) else _BIGINT_DIGITS
        found = replace(found, integer_digits=max(found.integer_digits, min(digits, _BIGINT_DIGITS)))
    return number_type(found)


def _common_type(types: Sequence[t.DataType]) -> t.DataType | None:
    """Return a type that holds the values of all the given ones, or None if there are none."""
    if all(each == types[0] for each in types):
        return types[0] if types else None
    is_double = all(isinstance(each, t.LongType | t.DoubleType) for each in types)
    return t.DoubleType() if is_double else t.StringType()


def unknown_parts(known: t.StructType) -> Callable[[Any], Any]:
    """Build a function that reduces a parsed body to the parts that may need a wider type, or to None.

    Summarizing a value takes ten times as long as this test. Large integers remain, because they rule out DOUBLE.
    """
    of_body, columns = _unknown_values(known), id_columns(known)
    if len(columns) < MAX_ID_COLUMNS:
        return of_body

    def without_ids(body: dict[str, Any]) -> Any:
        parts = of_body(body)
        # A body that fills many of those columns is a wide record with numbered fields.
        if parts is None or len(columns.intersection(body)) >= RARE_SHARE * len(columns):
            return parts
        kept = {key: part for key, part in parts.items() if key in columns or not _ID.search(key)}
        return kept if len(kept) == len(parts) else kept | {_MORE_IDS: True}

    return without_ids


def _unknown_values(known: t.DataType) -> Callable[[Any], Any]:
    if isinstance(known, t.StringType):
        return lambda _: None
    if isinstance(known, t.BooleanType):
        return lambda value: None if type(value) is bool else value
    if isinstance(known, t.LongType):
        return lambda value: None if type(value) is int and abs(value) <= _EXACT_INTEGER else value
    if isinstance(known, t.DoubleType):
        return lambda value: None if _is_exact_double(value) else value
    if isinstance(known, t.ArrayType):
        return _unknown_items(_unknown_values(known.elementType))
    if isinstance(known, t.MapType):
        return _unknown_entries({}, _unknown_values(known.valueType))
    if isinstance(known, t.StructType):
        return _unknown_entries({each.name: _unknown_values(each.dataType) for each in known}, _whole)
    return _whole


def _whole(value: Any) -> Any:
    return value


def _is_exact_double(value: Any) -> bool:
    if type(value) is Decimal:
        text = str(value)
        return (len(text) <= _EXACT_CHARACTERS and "E" not in text) or repr(float(text)) == text
    return type(value) is int and abs(value) <= _EXACT_INTEGER


def _unknown_items(of_item: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def of_array(value: Any) -> Any:
        if type(value) is not list:
            return value
        return [part for part in map(of_item, value) if part is not None] or None

    return of_array


def _unknown_entries(
    by_key: dict[str, Callable[[Any], Any]], otherwise: Callable[[Any], Any]
) -> Callable[[Any], Any]:
    def of_object(value: Any) -> Any:
        if type(value) is not dict:
            return value
        return {
            key: part for key, item in value.items() if (part := by_key.get(key, otherwise)(item)) is not None
        } or None

    return of_object
