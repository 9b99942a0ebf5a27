"""Delivery windows: daily periods, such as `09:00-18:00`, outside of which a message does not become due."""

from pyspark.sql import Column
from pyspark.sql import functions as F

# Records the window on the stored message. It has no effect after the put.
WINDOW_PROPERTY = "DELIVER_WINDOW"

_TIME = r"([01]?\d|2[0-3]|24(?=:00)):([0-5]\d)"
_WINDOW = rf"\A{_TIME} ?[-–] ?{_TIME}\z"
_DAY_MS = 86_400_000


def is_valid_window(window: Column) -> Column:
    """Test for `HH:mm-HH:mm`. Equal times are invalid, because they could mean always or never."""
    opens_ms, closes_ms = _bounds_ms(window)
    return F.coalesce((opens_ms != closes_ms) & (opens_ms < _DAY_MS), F.lit(False))


def next_opening_ms(window: Column, due_ms: Column, zone: str) -> Column:
    """Return when the window next opens after `due_ms`; null if it is open then, or there is no window.

    A window is half-open, and spans midnight if it closes before it opens. An opening time that daylight saving skips
    moves later by the length of the gap.
    """
    opens_ms, closes_ms = _bounds_ms(window)
    local_ms = F.unix_millis(F.from_utc_timestamp(F.timestamp_millis(due_ms), zone))
    since_opening_ms = F.pmod(local_ms - opens_ms, F.lit(_DAY_MS))
    is_closed = since_opening_ms > F.pmod(closes_ms - opens_ms - 1, F.lit(_DAY_MS))
    wait_ms = _DAY_MS - since_opening_ms
    opening_ms = F.unix_millis(F.to_utc_timestamp(F.timestamp_millis(local_ms + wait_ms), zone))
    # If clocks go back, Spark resolves a repeated local time to its first occurrence, which may have passed.
    return F.when(is_closed, F.when(opening_ms > due_ms, opening_ms).otherwise(due_ms + wait_ms))


def _bounds_ms(window: Column) -> tuple[Column, Column]:
    """Return the opening and closing times in milliseconds after midnight; null if the text is malformed."""
    parts = [F.regexp_extract(window, _WINDOW, group).try_cast("long") for group in (1, 2, 3, 4)]
    return (parts[0] * 60 + parts[1]) * 60_000, (parts[2] * 60 + parts[3]) * 60_000
