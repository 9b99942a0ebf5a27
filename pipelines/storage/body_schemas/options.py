"""Options that describe how a topic's producers write their bodies."""

import codecs
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.times import time_zone


class BodyFormat(StrEnum):
    """The encoding of a topic's message bodies."""

    json = "json"
    avro = "avro"
    protobuf = "protobuf"


class Framing(StrEnum):
    """The schema registry whose header precedes each body."""

    confluent = "confluent"
    rocketmq = "rocketmq"


class EpochUnit(StrEnum):
    """The unit of a JSON number in a TIMESTAMP field."""

    seconds = "seconds"
    milliseconds = "milliseconds"
    microseconds = "microseconds"


# The supported character sets, by the name of their Python codec.
_CHARSETS = {
    "utf-8": "utf-8",
    "gbk": "gbk",
    "gb2312": "gbk",
    "gb18030": "gbk",
    "iso8859-1": "iso-8859-1",
    "cp1252": "windows-1252",
}
_JSON_ONLY = ("time_zone", "epoch_unit", "charset", "unquoted_keys", "quoted_numbers")
_ID_BITS: Mapping[str, int] = {Framing.confluent: 31, Framing.rocketmq: 63}


@dataclass(frozen=True)
class BodyOptions:
    """The options of one schema version. `set_body_schema` documents them.

    Attributes:
        time_zone: None if the fields have a TIMESTAMP, and the user has named no zone.
    """

    time_zone: str | None = "UTC"
    epoch_unit: str = "seconds"
    charset: str = "utf-8"
    unquoted_keys: bool = False
    allow_rounding: bool = False
    framing: str | None = None
    registry_id: int | None = None
    quoted_numbers: bool = False

    def non_default(self) -> dict[str, Any]:
        """Return the options that the user would give to get these."""
        return given_options(**self.to_stored())

    def to_stored(self) -> dict[str, Any]:
        """Return the options that differ from those of a version that has recorded none."""
        defaults = asdict(BodyOptions())
        return {name: value for name, value in asdict(self).items() if value != defaults[name]}

    def updated(self, given: Mapping[str, Any], format: str) -> BodyOptions:
        """Return a copy with the user's options applied and normalized.

        Raises:
            BadInput: If an option is invalid, or does not apply to the format.
        """
        options = replace(self, **{name: _normalized(name, value) for name, value in given.items()})
        if format != BodyFormat.json and (json_only := [name for name in given if name in _JSON_ONLY]):
            raise BadInput(f"{flag(json_only[0])} requires --format json.", code="CONFLICTING_OPTIONS")
        if (options.framing, format) == (Framing.rocketmq, BodyFormat.protobuf):
            raise BadInput(
                "--framing rocketmq requires --format json or avro; that registry has no Protobuf serializer.",
                code="CONFLICTING_OPTIONS",
            )
        if options.registry_id is not None:
            if options.framing is None:
                raise BadInput("--registry-id requires --framing.", code="CONFLICTING_OPTIONS")
            if not 0 <= options.registry_id < 2 ** _ID_BITS[options.framing]:
                raise _invalid("registry_id", options.registry_id, f"0 to 2^{_ID_BITS[options.framing]} - 1")
        return options


def given_options(**options: Any) -> dict[str, Any]:
    """Return the options that are not None."""
    return {name: value for name, value in options.items() if value is not None}


def flag(name: str) -> str:
    """Return an option's command-line flag."""
    return "--" + name.replace("_", "-")


def reinterpretations(old: BodyOptions, new: BodyOptions, *, has_timestamps: bool) -> Iterator[str]:
    """Describe the changed options that would give existing bodies other values."""
    for name in ("framing", "charset", *(("time_zone", "epoch_unit") if has_timestamps else ())):
        before, after = getattr(old, name), getattr(new, name)
        if before != after and (name, before) != ("time_zone", None):
            yield f"{flag(name)} changed from {before or 'none'} to {after or 'none'}"


def _normalized(name: str, value: Any) -> Any:
    match name:
        case "time_zone":
            return _zone(value)
        case "charset":
            try:
                return _CHARSETS[codecs.lookup(value).name]
            except LookupError, TypeError, ValueError:
                raise _invalid(
                    name, value, f"one of {', '.join(dict.fromkeys(_CHARSETS.values()))}"
                ) from None
        case "epoch_unit" | "framing":
            choices = [str(each) for each in (EpochUnit if name == "epoch_unit" else Framing)]
            if value not in choices:
                raise _invalid(name, value, f"one of {', '.join(choices)}")
            return str(value)
        case "unquoted_keys" | "quoted_numbers" | "allow_rounding":
            if not isinstance(value, bool):
                raise _invalid(name, value, "True or False")
            return value
        case "registry_id":
            if not isinstance(value, int) or isinstance(value, bool):
                raise _invalid(name, value, "an integer")
            return value
    raise BadInput(
        f"The schema's options line has the unknown option {name!r}; expected {', '.join(asdict(BodyOptions()))}.",
        code="INVALID_OPTION",
    )


def _zone(value: Any) -> str:
    try:
        time_zone(value)
    except ValueError, LookupError, OSError, AttributeError:
        raise _invalid(
            "time_zone", value, "a region such as Asia/Shanghai, or an offset such as +08:00"
        ) from None
    return str(value)


def _invalid(name: str, value: Any, expected: str) -> BadInput:
    return BadInput(f"{flag(name)} is {value!r}; expected {expected}.", code="INVALID_OPTION")
