"""Read the clock, parse the times and durations that users type, and print times so that they can be pasted back."""

import re
import time
from datetime import UTC, datetime, timedelta, tzinfo
from decimal import Decimal
from zoneinfo import ZoneInfo

from commitlake.pipelines.errors import BadInput

# Read as seconds these are the years 2001 to 2286; read as milliseconds, the first four months of 1970.
EPOCH_SECONDS = range(10**9, 10**10)
# Options of Spark's JSON functions, whose default formats drop microseconds.
JSON_TIME_FORMATS = {
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXX",
    "timestampNTZFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS",
}

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UNIT_MS = {
    name: unit_ms
    for names, unit_ms in (
        ("ms", 1),
        ("s sec second seconds", 1_000),
        ("m min minute minutes", 60_000),
        ("h hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 604_800_000),
    )
    for name in names.split()
}
_AMOUNT = r"([0-9]{1,18}(?:\.[0-9]{1,9})?) ?([a-z]+) ?"
_RELATIVE = re.compile(r"(?:now ?)?(?P<sign>[+-]) ?(?P<offset>.+)|(?P<ago>.+) ago")
_COMPACT_DATE = re.compile(
    r"((?:19|20)[0-9]{2})(0[1-9]|1[0-2])(0[1-9]|[12][0-9]|3[01])(?:[0-9]{4}|[0-9]{6})?"
)
_YEAR = re.compile(r"(?:19|20)[0-9]{2}")
# As in mqadmin, -1 is the end of a queue.
_WITHOUT_UNIT = re.compile(r"(?!-1$)[+-][0-9]{1,9}")
_MQADMIN = re.compile(r"([0-9-]{10})#([0-9:]{8})(?::([0-9]{1,3}))?")


def system_time_ms() -> int:
    """Read the system clock in epoch milliseconds."""
    return time.time_ns() // 1_000_000


def parse_time(value: int | str | datetime, *, name: str, now_ms: int, zone: str = "UTC") -> int:
    """Convert a time to epoch milliseconds.

    Args:
        value: Epoch milliseconds, ISO 8601 (UTC if it has no offset), `now`, a relative time such as `-10m` or
            `2 hours ago`, mqadmin's `yyyy-MM-dd#HH:mm:ss:SSS`, or a datetime (local time if naive, as in PySpark).
        name: The option or argument, for error messages.
        now_ms: The reference for relative times.
        zone: The time zone of mqadmin times.

    Raises:
        BadInput: If the value is not a time, or is plainly epoch seconds, a year, a date without separators or a
            relative time without a unit.
    """
    if isinstance(value, datetime):
        return _epoch_ms(value.astimezone(UTC))
    text = str(value).strip()
    if re.fullmatch(r"[+-]?[0-9]{1,40}", text):
        if int(text) in EPOCH_SECONDS:
            raise BadInput(
                f"{name} is {text}, which looks like epoch seconds; expected milliseconds. "
                f"Use {text}000 or {format_time(int(text) * 1_000)} instead.",
                code="TIME_IN_SECONDS",
            )
        if isinstance(value, str) and (date := _COMPACT_DATE.fullmatch(text)):
            raise BadInput(
                f"{name} is {text}, which looks like a date, but a number means epoch milliseconds. "
                f"Write a date as {'-'.join(date.groups())}, and a time as {'-'.join(date.groups())}T07:20:58.",
                code="INVALID_TIME",
            )
        if isinstance(value, str) and _YEAR.fullmatch(text):
            raise BadInput(
                f"{name} is {text}, which looks like a year, but a number means epoch milliseconds. "
                f"Write a date, such as {text}-01-01 or {text}-12-31.",
                code="INVALID_TIME",
            )
        if isinstance(value, str) and _WITHOUT_UNIT.fullmatch(text):
            raise BadInput(
                f"{name} is {text}, which has no unit. Write a relative time as {text}m, {text}h or {text}d.",
                code="INVALID_TIME",
            )
        return int(text)
    if text.lower() == "now":
        return now_ms
    if relative := _RELATIVE.fullmatch(text):
        offset_ms = parse_duration_ms(relative["offset"] or relative["ago"], name=name)
        return now_ms + offset_ms if relative["sign"] == "+" else now_ms - offset_ms
    try:
        if mqadmin := _MQADMIN.fullmatch(text):
            local = datetime.fromisoformat(f"{mqadmin[1]}T{mqadmin[2]}")
            return _epoch_ms(local.replace(tzinfo=time_zone(zone))) + int(mqadmin[3] or 0)
        parsed = datetime.fromisoformat(text.removesuffix(" UTC"))
    except ValueError:
        raise BadInput(
            f"{name} is {text!r}; expected a valid date or time, such as 2026-11-21, 2026-11-21T07:20:58Z, now, -10m, "
            "2026-11-21#07:20:58:000 or epoch milliseconds.",
            code="INVALID_TIME",
        ) from None
    return _epoch_ms(parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC))


def parse_duration_ms(text: str, *, name: str) -> int:
    """Convert a duration such as `10m` or `1h30m` to milliseconds. Raises BadInput if a unit is missing or unknown."""
    amounts = re.findall(_AMOUNT, text)
    if not re.fullmatch(f"(?:{_AMOUNT})+", text.strip()) or any(unit not in _UNIT_MS for _, unit in amounts):
        raise BadInput(
            f"{name} is {text!r}; expected a duration with a unit, such as 500ms, 30s, 10m, 1h30m or 2d.",
            code="INVALID_DURATION",
        )
    return int(sum(Decimal(amount) * _UNIT_MS[unit] for amount, unit in amounts))


def format_time(ms: int) -> str:
    """Format epoch milliseconds as ISO 8601 in UTC, or as the number itself if it is outside the calendar."""
    try:
        return (_EPOCH + timedelta(milliseconds=ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except OverflowError:
        return str(ms)


def time_zone(zone: str) -> tzinfo:
    """Return the zone that a `timeZone` setting names: a region such as `Europe/Berlin`, or an offset."""
    if zone.startswith(("+", "-")):
        return datetime.strptime(zone, "%z").tzinfo or UTC
    return ZoneInfo(zone)


def _epoch_ms(time: datetime) -> int:
    return (time - _EPOCH) // timedelta(milliseconds=1)
