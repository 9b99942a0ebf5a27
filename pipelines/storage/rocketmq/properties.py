"""Decode RocketMQ's properties string, a sequence of `name 0x01 value 0x02` (docs/rocketmq/store.md 1.8).

An entry is valid if its name and value are both non-empty. The value may contain further 0x01 bytes. If a name is
repeated, the last entry wins.
"""

from itertools import groupby
from operator import itemgetter

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import after_last, occurrences, parts_between
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.limits import LONGEST as LONGEST
from commitlake.pipelines.storage.rocketmq.limits import RESERVED_PROPERTIES as RESERVED_PROPERTIES

NAME_END, PROPERTY_END = "\x01", "\x02"


def property_value(properties: Column, name: str) -> Column:
    """Return the value of one property, or null if it is absent.

    Much faster than building the map: usually two byte searches, without an array, lambda or regular expression.
    """
    begins = PROPERTY_END + name + NAME_END
    pieces = F.concat(F.lit(PROPERTY_END), properties)
    last = after_last(pieces, begins, PROPERTY_END)
    # If the last entry has an empty value it is invalid, and an earlier entry with that name may apply.
    with_value = F.nullif(F.regexp_extract(pieces, rf"(?s)^.*\Q{begins}\E([^{PROPERTY_END}]+)", 1), F.lit(""))
    return F.coalesce(last, F.when(occurrences(pieces, begins) > 0, with_value))


@per_application
def stored_property(name: str) -> Column:
    """Return the value of one property in the column `properties`, or null if it is absent."""
    return property_value(F.col("properties"), name)


def properties_map(properties: Column) -> Column:
    """Parse a properties string into a map<string,string>, preserving nulls."""
    pieces = F.filter(F.split(properties, PROPERTY_END), _is_whole)
    names = F.transform(pieces, _name)
    has_each_name_once = F.size(F.array_distinct(names)) == F.size(names)

    def is_last(piece: Column, index: Column) -> Column:
        later = F.slice(names, index + 2, F.size(names))
        return ~F.array_contains(later, _name(piece))

    # Duplicate names are rare, so the quadratic deduplication runs only if there are any.
    kept = F.when(has_each_name_once, pieces).otherwise(F.filter(pieces, is_last))
    return F.map_from_entries(F.transform(kept, lambda piece: F.struct(_name(piece), _value(piece))))


def without(properties: Column, *names: str) -> Column:
    """Remove the named properties and any invalid entries. Every remaining entry ends with 0x02."""
    kept = F.filter(
        F.split(properties, PROPERTY_END), lambda piece: _is_whole(piece) & ~_name(piece).isin(*names)
    )
    rewritten = F.array_join(F.transform(kept, lambda piece: F.concat(piece, F.lit(PROPERTY_END))), "")
    # For a well-formed string, the common case, one regular expression is cheaper than splitting.
    # It starts with a literal and branches by first letter, which matters for a long list of names.
    by_letter = (
        (letter, "|".join(rf"\Q{name[1:]}\E" for name in own))
        for letter, own in groupby(sorted(names), itemgetter(0))
    )
    named = "|".join(rf"\Q{letter}\E(?:{rests})" for letter, rests in by_letter)
    entry = f"{PROPERTY_END}(?:{named}){NAME_END}[^{PROPERTY_END}]++"
    stripped = F.substr(F.regexp_replace(F.concat(F.lit(PROPERTY_END), properties), entry, ""), F.lit(2))
    # Most strings contain none of the names, which one byte search per name detects.
    has_one = F.lit(False)
    for name in names:
        has_one = has_one | (occurrences(properties, name + NAME_END) > 0)
    return F.when(~_is_closed_pairs(properties), rewritten).when(has_one, stripped).otherwise(properties)


def _is_closed_pairs(properties: Column) -> Column:
    """Return whether a properties string consists only of complete `name 0x01 value 0x02` entries.

    May reject a valid string, but never accepts an invalid one. It counts separators, which is four times as fast as a
    regular expression: if every 0x02 ends a value, no name contains one.
    """
    values = parts_between(properties, NAME_END, PROPERTY_END)
    has_names = ~properties.startswith(NAME_END) & (occurrences(properties, PROPERTY_END + NAME_END) == 0)
    has_values = occurrences(properties, NAME_END + PROPERTY_END) == 0
    is_closed = properties.endswith(PROPERTY_END) & (occurrences(properties, PROPERTY_END) == values)
    return F.coalesce(is_closed & has_names & has_values, F.lit(False))


def _is_whole(piece: Column) -> Column:
    name_end = F.instr(piece, NAME_END)
    return (name_end > 1) & (name_end < F.length(piece))


def _name(piece: Column) -> Column:
    return F.substring_index(piece, NAME_END, 1)


def _value(piece: Column) -> Column:
    return piece.substr(F.instr(piece, NAME_END) + 1, F.lit(LONGEST))
