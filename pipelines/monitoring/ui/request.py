"""Parse and validate the query parameters of a message search."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Self

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.times import format_time, parse_time


@dataclass(frozen=True)
class SearchRequest:
    """The conditions of a search, named like its query parameters. A message must meet all of them.

    Attributes:
        key: One of the message's keys, or its unique key.
        id: The id that the store assigned, or the unique key that the producer generated.
        begin, end: Inclusive bounds of the store time, in epoch milliseconds.
        before: Only messages below this physical offset. It selects the next page of results.
    """

    key: str | None = None
    id: str | None = None
    topic: str | None = None
    begin: int | None = None
    end: int | None = None
    before: int | None = None

    @classmethod
    def parse(cls, parameters: Mapping[str, str], now_ms: int, zone: str) -> Self:
        """Build a request from query parameters, ignoring blank ones. `zone` applies to times in mqadmin's format."""
        names = [field.name for field in fields(cls)]
        if unknown := sorted({*parameters} - {*names}):
            raise BadInput(
                f"Unknown search parameter {unknown[0]!r}; expected {', '.join(names)}.",
                code="INVALID_OPTION",
            )
        given = {name: value.strip() for name, value in parameters.items() if value.strip()}
        if not given.keys() & {"key", "id", "topic"}:
            raise BadInput("A search needs a key, a message id or a topic.", code="MISSING_OPTION")
        if "key" in given and "id" in given:
            raise BadInput("Search by key or by message id, not both.", code="CONFLICTING_OPTIONS")
        begin = _time("The start time", given.get("begin"), now_ms, zone)
        end = _time("The end time", given.get("end"), now_ms, zone)
        if begin is not None and end is not None and begin > end:
            raise BadInput(
                f"The start time {format_time(begin)} is after the end time {format_time(end)}.",
                code="INVALID_TIME",
            )
        before = parse_offset("before", given["before"]) if "before" in given else None
        return cls(given.get("key"), given.get("id"), given.get("topic"), begin, end, before)


def parse_offset(name: str, text: str) -> int:
    """Parse the query parameter `name` as a physical offset."""
    if not re.fullmatch(r"[0-9]{1,19}", text) or int(text) >= 2**63:
        raise BadInput(
            f"The parameter {name} is {text!r}; expected a message's byte offset in the log.",
            code="INVALID_OPTION",
        )
    return int(text)


def _time(name: str, text: str | None, now_ms: int, zone: str) -> int | None:
    if text is None:
        return None
    time_ms = parse_time(text, name=name, now_ms=now_ms, zone=zone)
    if abs(time_ms) >= 2**63:
        raise BadInput(f"{name} is {text!r}, which does not fit a 64-bit timestamp.", code="INVALID_TIME")
    return time_ms
