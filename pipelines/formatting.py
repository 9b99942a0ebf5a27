"""Format counts, sizes, durations, times and suggestions for display."""

import difflib
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

from rich.filesize import decimal

_UNITS = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"), (1, "ms"))


def count(number: int | None) -> str:
    """Format a number with thousands separators.

    >>> count(1234567), count(None)
    ('1,234,567', '–')
    """
    return "–" if number is None else f"{number:,}"


def size(size_bytes: int | None) -> str:
    """Format a size in decimal units.

    >>> size(455997), size(1)
    ('456.0 kB', '1 byte')
    """
    return "–" if size_bytes is None else decimal(size_bytes)


def duration(milliseconds: float) -> str:
    """Format a duration, rounded down to its largest unit.

    >>> duration(90_000), duration(11_000_000), duration(0)
    ('1 min', '3 h', '0 ms')
    """
    for unit_ms, name in _UNITS:
        if milliseconds >= unit_ms:
            return f"{int(milliseconds // unit_ms):,} {name}"
    return "0 ms"


def moment(epoch_ms: int | None) -> str:
    """Format a time in UTC, to the second.

    >>> moment(1795251600000), moment(None)
    ('2026-11-21 09:00:00', '–')
    """
    if epoch_ms is None:
        return "–"
    try:
        return datetime.fromtimestamp(epoch_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except ValueError, OverflowError, OSError:  # a timer can be due after the year 9999
        return f"{epoch_ms:,} ms"


def plural(number: int, one: str, many: str | None = None) -> str:
    """Format a count with the singular or plural of a noun.

    >>> plural(1, "queue"), plural(2, "queue"), plural(0, "copy", "copies")
    ('1 queue', '2 queues', '0 copies')
    """
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def listed(names: Sequence[str], limit: int = 10) -> str:
    """Join the first few names, and count the others.

    >>> listed(["a", "b"]), listed(["a", "b", "c"], limit=1)
    ('a, b', 'a and 2 more')
    """
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" suffix for an error message, or '' if no known name is similar."""
    near = difflib.get_close_matches(name, list(known), n=1)
    return f"; did you mean {near[0]}?" if near else ""
