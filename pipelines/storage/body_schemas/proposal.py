"""Choose the fields and options of a proposed schema from the summary of a sample."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.options import EpochUnit, flag
from commitlake.pipelines.storage.body_schemas.parsing import is_usable_name
from commitlake.pipelines.storage.body_schemas.shapes import MAX_KEYS, UTF8_OR_GBK, Sample, Shape

_MAX_PRECISION = 38
# Keys are data, such as SKUs, if there are this many and the average one is in less than this share of the objects.
_MANY_KEYS, RARE_SHARE = 20, 0.2
# Whole bodies cannot become a map, so they need stronger evidence.
_MANY_TOP_LEVEL_KEYS = 100
# An id can have the magnitude of an epoch time, so the name must suggest a time too.
_TIME_NAME = re.compile(
    r"(?i:time|date|creat|updat|modif|expir|deadline|gmt|(^|_)(at|ts|ms|on)$)|[a-z](At|Ts|Ms|On)$"
)
_SHOWN_NAMES = 5


@dataclass
class Proposal:
    """A schema for a sample.

    Attributes:
        options: The options with which the schema must be recorded.
        notes: What the fields leave out, and which further options would improve them.
    """

    fields: t.StructType = field(default_factory=t.StructType)
    options: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def propose(sample: Sample, given: Mapping[str, Any]) -> Proposal:
    """Propose fields and options. Times become TIMESTAMP only if `given` has their zone or unit, which a sample lacks."""
    chooser = _TypeChooser(given)
    fields = chooser.struct_of(sample.root, "")
    if fields and has_data_keys(sample.root):
        chooser.notes.append(
            "the top-level keys keep changing, so later bodies will have fields that the schema lacks"
        )
    for flags, paths in chooser.suggestions.items():
        chooser.notes.append(f"infer the schema with {flags} to read {_listed(paths)} as TIMESTAMP")
    return Proposal(fields, {**detected_options(sample), **given}, chooser.notes)


def detected_options(sample: Sample) -> dict[str, Any]:
    """Return the options that let more of the sample be read than the defaults do."""
    unframed = sample.root.kinds["object"] - sum(
        n for (name, _), n in sample.needs.items() if name == "framing"
    )
    # A body that may be either is weaker evidence of UTF-8 than a body that only GBK decodes is against it.
    utf8 = sample.needs["charset", "utf-8"] + sample.needs["charset", UTF8_OR_GBK] / 2
    with_default = {"framing": unframed, "charset": utf8}
    options: dict[str, Any] = {}
    for (name, value), count in sample.needs.most_common():
        if count > with_default.get(name, 0) and value != UTF8_OR_GBK:
            options.setdefault(name, value)
    return dict(sorted(options.items()))


class _TypeChooser:
    """Chooses types, and collects notes and suggested options along the way."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._given = given
        self.notes: list[str] = []
        self.suggestions: dict[str, list[str]] = {}

    def struct_of(self, shape: Shape, prefix: str) -> t.StructType:
        spellings: dict[str, list[str]] = {}
        for name in shape.fields:
            spellings.setdefault(name.lower(), []).append(name)
        fields = t.StructType()
        for names in spellings.values():
            name = max(names, key=lambda each: shape.fields[each].kinds.total())
            if not is_usable_name(name) or not name.isprintable():
                self.notes.append(
                    f"the field {prefix + name!r} is left out, because its name cannot be a column"
                )
                continue
            metadata = {}
            if others := [each for each in names if each != name]:
                unread = f"is also spelled {_listed(others)}, which this column does not read"
                self.notes.append(
                    f"the field {prefix}{name} {unread}; column names must differ in more than case"
                )
                metadata["comment"] = re.sub(r"['\\]", "", unread.removeprefix("is "))
            fields.add(name, self._type_of(shape.fields[name], prefix + name), metadata=metadata)
        if shape.overflow:
            self.notes.append(
                f"the bodies have more than {MAX_KEYS:,} top-level fields; the rest are left out"
            )
        return fields

    def _type_of(self, shape: Shape, path: str) -> t.DataType:
        kinds = set(shape.kinds)
        if kinds == {"object"}:
            if shape.fields and not has_data_keys(shape) and (fields := self.struct_of(shape, f"{path}.")):
                return fields
            return t.MapType(t.StringType(), self._type_of(all_values(shape), path))
        if kinds == {"array"}:
            return t.ArrayType(self._type_of(shape.items or Shape(), path))
        if kinds == {"boolean"}:
            return t.BooleanType()
        if self._is_timestamp(shape, path):
            return t.TimestampType()
        if kinds and kinds <= {"integer", "fraction"}:
            return number_type(shape)
        if len(kinds) > 1:
            self.notes.append(
                f"the field {path} is a STRING, because it has the types {_listed(sorted(kinds))}"
            )
        return t.StringType()

    def _is_timestamp(self, shape: Shape, path: str) -> bool:
        """Return whether the given options make every value a time. If further options would, suggest them."""
        count, traits = shape.kinds.total(), shape.traits
        if not count:
            return False
        if traits["local time"] + traits["zoned time"] == count:
            if "time_zone" in self._given:
                return True
            zone = "ZONE" if traits["local time"] else "UTC"
            self.suggestions.setdefault(f"{flag('time_zone')} {zone}", []).append(path)
        for unit in EpochUnit:
            if traits[unit] == count and _TIME_NAME.search(path.rpartition(".")[2]):
                if "epoch_unit" in self._given:
                    return bool(self._given["epoch_unit"] == unit)
                self.suggestions.setdefault(f"{flag('epoch_unit')} {unit}", []).append(path)
        return False


def number_type(shape: Shape) -> t.DataType:
    """Return the usual type if it holds every number, and otherwise one that does."""
    if not shape.kinds["fraction"] and not shape.traits["beyond bigint"]:
        return t.LongType()
    if shape.kinds["fraction"] and not shape.traits["beyond double"]:
        return t.DoubleType()
    fits_decimal = shape.integer_digits + shape.scale <= _MAX_PRECISION and not shape.traits["not finite"]
    return t.DecimalType(_MAX_PRECISION, shape.scale) if fits_decimal else t.StringType()


def has_data_keys(shape: Shape) -> bool:
    """Return whether the objects' keys are data, such as ids or dates, rather than field names."""
    if shape.overflow or all(re.match("-?[0-9]", name) for name in shape.fields):
        return True
    values = all_values(shape).kinds
    is_uniform = len(values) == 1 or set(values) == {"integer", "fraction"}
    is_rare = values.total() < RARE_SHARE * len(shape.fields) * shape.kinds["object"]
    return len(shape.fields) >= _MANY_KEYS and is_uniform and is_rare


def has_only_data_keys(root: Shape) -> bool:
    """Return whether the bodies' top-level keys are all data, so that each would become a nearly empty column."""
    rare = RARE_SHARE * root.kinds["object"]
    return (
        len(root.fields) >= _MANY_TOP_LEVEL_KEYS
        and has_data_keys(root)
        and all(each.kinds.total() < rare for each in root.fields.values())
    )


def all_values(shape: Shape) -> Shape:
    """Merge the shapes of all fields, as the values of a map."""
    values = Shape()
    for child in (*shape.fields.values(), shape.overflow or Shape()):
        values.merge(child)
    return values


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - _SHOWN_NAMES} more" if len(names) > _SHOWN_NAMES else ""
    return ", ".join(names[:_SHOWN_NAMES]) + more
