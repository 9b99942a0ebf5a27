"""Limit a timer's cancellation to the messages that were sent before it.

A broker's cancellation hits every message with its name in its slot. One that carries out a request by key has a bound:
it hits only the messages that were first appended below that physical offset. The bound is part of the record's unique key,
which `parked` lists, and which re-appending and exports preserve.
"""

import re

BOUND_PREFIX = "CANCEL-BEFORE-"
# Java and Python read it alike, and it needs no escaping in SQL or in a view's template.
BOUND_PATTERN = f"^{BOUND_PREFIX}([0-9]+)-"
NO_BOUND = 2**63 - 1


def bound_of(unique_key: str | None) -> int:
    """Return the bound of the cancellation that has this unique key.

    >>> bound_of("CANCEL-BEFORE-4096-7f3a"), bound_of("7F3A") == NO_BOUND
    (4096, True)
    """
    found = re.match(BOUND_PATTERN, unique_key or "")
    return min(int(found[1]), NO_BOUND) if found else NO_BOUND


def bound_sql(unique_key: str) -> str:
    """Like `bound_of`, for a SQL expression."""
    return f"coalesce(try_cast(regexp_extract({unique_key}, '{BOUND_PATTERN}', 1) AS BIGINT), {NO_BOUND}L)"
