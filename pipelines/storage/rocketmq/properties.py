"""Decode RocketMQ's properties string, a sequence of `name 0x01 value 0x02` (docs/rocketmq/store.md 1.8).

An entry is valid if its name and value are both non-empty. The value may contain further 0x01 bytes. If a name is
repeated, the last entry wins.
"""

from itertools import groupby
from operator import itemgetter

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import after_last
from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.storage.rocketmq.limits import LONGEST as LONGEST
from commitlake.pipelines.storage.rocketmq.limits import RESERVED_PROPERTIES as RESERVED_PROPERTIES

NAME_END, PROPERTY_END = "\x01", "\x02"
# Stands for a backslash between \Q and \E in a pattern. A bare one could end the quotation.
QUOTED_BACKSLASH = r"\E\\\Q"


def property_value(properties: Column, name: str) -> Column:
    """Return the value of one property, or null if it is absent.

    Much faster than building the map: usually one or two byte searches, without a lambda or regular expression.
    """
    begins = PROPERTY_END + name + NAME_END
    pieces = F.concat(F.lit(PROPERTY_END), properties)
    last = after_last(pieces, begins, PROPERTY_END)
    # If the last entry has an empty value it is invalid, and an earlier entry with that name may apply.
    quoted = begins.replace("\\", QUOTED_BACKSLASH)
    values = F.regexp_extract_all(pieces, F.lit(rf"\Q{quoted}\E([^{PROPERTY_END}]+)"))
    return F.when(properties.contains(name + NAME_END), F.coalesce(last, F.try_element_at(values, F.lit(-1))))


@per_application
def stored_property(name: str) -> Column:
    """Return the value of one property in the column `properties`, or null if it is absent."""
    return property_value(F.col("properties"), name)


def optional_pair(name: str, value: Column) -> Column:
    """Encode a property whose value is null or non-empty. Unlike `property_pair`, it evaluates the value only once."""
    return F.coalesce(F.concat(F.lit(name + NAME_END), value, F.lit(PROPERTY_END)), F.lit(""))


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
    """Remove the named properties and any invalid entries. Every remaining entry ends with 0x02.

    A string that needs no change keeps its bytes, even if they are not UTF-8.
    """
    # The pattern branches by first letter, which matters for a long list of names.
    by_letter = (
        (letter, "|".join(rf"\Q{name[1:]}\E" for name in own))
        for letter, own in groupby(sorted(names), itemgetter(0))
    )
    named = "|".join(rf"\Q{letter}\E(?:{rests})" for letter, rests in by_letter)
    entry = f"[^{NAME_END}{PROPERTY_END}]+{NAME_END}[^{PROPERTY_END}]+{PROPERTY_END}"
    # Matching the runs of entries to keep takes half as long as searching for those to remove.
    run = f"(?:(?!(?:{named}){NAME_END}){entry})*+"
    ended = F.concat(properties, F.lit(PROPERTY_END))
    kept = F.regexp_replace(ended, rf"\G({run})[^{PROPERTY_END}]*{PROPERTY_END}", "$1")
    return F.when(properties.rlike(rf"\A{run}\z"), properties).otherwise(kept)


def _is_whole(piece: Column) -> Column:
    name_end = F.instr(piece, NAME_END)
    return (name_end > 1) & (name_end < F.length(piece))


def _name(piece: Column) -> Column:
    return F.substring_index(piece, NAME_END, 1)


def _value(piece: Column) -> Column:
    return piece.substr(F.instr(piece, NAME_END) + 1, F.lit(LONGEST))
