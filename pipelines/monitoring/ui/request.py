"""Parse and validate the query parameters of a message search."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, fields
from typing import Any, Self

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.ui.body_text import MAX_SEARCHED_CHARS
from commitlake.pipelines.storage.rocketmq.names import HOLDING_TOPICS, belongs_to_group
from commitlake.pipelines.storage.views.states import State
from commitlake.pipelines.times import format_time, parse_time

UNREAD = "unread"
# The kinds of message that a search can be limited to, with their labels. All but UNREAD are SQL views.
SEARCH_VIEWS = {
    UNREAD: "Not yet read by the group",
    "scheduled_messages": "Scheduled messages",
    "half_messages": "Open transactions",
    "retries": "Retries",
    "dead_letters": "Dead letters",
}
GROUP_VIEWS = ("retries", "dead_letters")

# A date, with an optional time that has no fraction of a second, and an optional time zone.
_COARSE_TIME = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}(?:[T #]([0-9]{2})(:[0-9]{2})?(:[0-9]{2})?(?:Z|[+-][0-9:]+)?)?(?: UTC)?"
)
# The length of such a time, by the number of its clock fields.
_UNITS_MS = (86_400_000, 3_600_000, 60_000, 1_000)
# A number is a time only if it is epoch milliseconds of the years 2001 to 2286.
_NUMBER, _EPOCH_MS = re.compile(r"[+-]?[0-9]+"), re.compile(r"[1-9][0-9]{12}")


class SearchFieldError(BadInput):
    """A search is invalid because of the form's `fields`, which the page marks. It shows the error at the last one."""

    def __init__(self, message: str, *fields: str, code: str) -> None:
        super().__init__(message, code=code)
        self.fields = fields


@contextmanager
def about_field(field: str) -> Iterator[None]:
    """Attribute any BadInput to a field of the form."""
    try:
        yield
    except BadInput as invalid:
        raise SearchFieldError(str(invalid), field, code=invalid.code) from invalid


@dataclass(frozen=True)
class SearchRequest:
    """The conditions of a search, named like its query parameters. One record of a message must meet all of them.

    Attributes:
        key: One of the message's keys, or its unique key.
        id: The id that the store or an upstream broker assigned, or the unique key that the producer generated.
        topic: The topic that the message was sent to, or a system topic that holds one of its records.
        begin, end: Inclusive bounds of the store time, in epoch milliseconds.
        before: The cursor of the next page: only messages whose newest matching record is older than the one at this offset.
        text: Text that the body contains, in any case.
        view: One of SEARCH_VIEWS.
        state: A state of `message_states`: in `group`, or else in any group. The other conditions then apply to the
            message's first record.
        group: The consumer group whose state is shown. With one of GROUP_VIEWS, only its retries or dead letters.
        below: Only records below this physical offset. It continues a body search beyond its bound.
    """

    key: str | None = None
    id: str | None = None
    topic: str | None = None
    begin: int | None = None
    end: int | None = None
    before: int | None = None
    text: str | None = None
    view: str | None = None
    state: str | None = None
    group: str | None = None
    below: int | None = None

    @classmethod
    def parse(cls, parameters: Mapping[str, str], now_ms: int, zone: str) -> Self:
        """Build a request from query parameters, ignoring blank ones. `zone` applies to times in mqadmin's format."""
        names = [field.name for field in fields(cls)]
        if unknown := sorted({*parameters} - {*names}):
            raise BadInput(
                f"Unknown search parameter {unknown[0]!r}. Expected one of {', '.join(names)}.",
                code="INVALID_OPTION",
            )
        given = {name: value.strip() for name, value in parameters.items() if value.strip()}
        _expect_conditions(given)
        with about_field("begin"):
            begin = _time("The start time", given.get("begin"), now_ms, zone)
        with about_field("end"):
            end = _time("The end time", given.get("end"), now_ms, zone)
        if end is not None and (coarse := _COARSE_TIME.fullmatch(given["end"])):
            end += _UNITS_MS[sum(part is not None for part in coarse.groups())] - 1
        if begin is not None and end is not None and begin > end:
            raise SearchFieldError(
                f"The start time {format_time(begin)} is after the end time {format_time(end)}. Swap them.",
                "begin",
                "end",
                code="INVALID_TIME",
            )
        offsets: dict[str, int] = {
            name: parse_offset(name, given[name]) for name in ("before", "below") if name in given
        }
        values: dict[str, Any] = {**given, **offsets, "begin": begin, "end": end}
        return cls(**values)

    def parameters(self, **changes: int | None) -> dict[str, Any]:
        """Return the query parameters for a link. Times are absolute, so that a range such as -10m does not move."""
        times = {
            name: format_time(ms) for name in ("begin", "end") if (ms := getattr(self, name)) is not None
        }
        return {name: value for name, value in (asdict(self) | times | changes).items() if value is not None}


def _expect_conditions(given: Mapping[str, str]) -> None:
    if not given.keys() & {"key", "id", "topic", "view", "state"}:
        if "text" in given:
            raise SearchFieldError("To search bodies, also enter a topic.", "topic", code="MISSING_OPTION")
        raise SearchFieldError("Enter a key, a message id or a topic.", "key", "topic", code="MISSING_OPTION")
    if "key" in given and "id" in given:
        raise SearchFieldError(
            "Search by key or by message id, not both.", "key", "id", code="CONFLICTING_OPTIONS"
        )
    if given.get("view") == UNREAD and (
        missing := [name for name in ("topic", "group") if name not in given]
    ):
        raise SearchFieldError(
            "To find unread messages, enter a topic and a consumer group.", *missing, code="MISSING_OPTION"
        )
    if "view" in given and "state" in given:
        raise SearchFieldError(
            "Search by kind or by state, not both.", "view", "state", code="CONFLICTING_OPTIONS"
        )
    if (length := len(given.get("text", ""))) > MAX_SEARCHED_CHARS:
        raise SearchFieldError(
            f"The text has {length:,} characters. Search for a part of at most {MAX_SEARCHED_CHARS:,}.",
            "text",
            code="INVALID_OPTION",
        )
    topic = given.get("topic", "")
    if "state" in given and (belongs_to_group(topic) or topic in HOLDING_TOPICS):
        raise SearchFieldError(
            f"To search by state, enter the topic that the messages were sent to instead of {topic}.",
            "topic",
            code="CONFLICTING_OPTIONS",
        )
    for name, choices in (("view", list(SEARCH_VIEWS)), ("state", [state.value for state in State])):
        if name in given and given[name] not in choices:
            raise SearchFieldError(
                f"The parameter {name} is {given[name]!r}. Expected one of {', '.join(choices)}.",
                name,
                code="INVALID_OPTION",
            )


def parse_offset(name: str, text: str) -> int:
    """Parse the query parameter `name` as a physical offset."""
    if not re.fullmatch(r"[0-9]{1,19}", text) or int(text) >= 2**63:
        raise BadInput(
            f"The parameter {name} is {text!r}. Expected a message's byte offset in the log.",
            code="INVALID_OPTION",
        )
    return int(text)


def _time(name: str, text: str | None, now_ms: int, zone: str) -> int | None:
    if text is None:
        return None
    time_ms = parse_time(text, name=name, now_ms=now_ms, zone=zone)
    if _NUMBER.fullmatch(text) and not _EPOCH_MS.fullmatch(text):
        raise BadInput(
            f"{name} is {text!r}; expected a date such as 2026-11-21, a relative time with a unit such as -2h, or "
            "epoch milliseconds of 13 digits.",
            code="INVALID_TIME",
        )
    if abs(time_ms) >= 2**63:
        raise BadInput(f"{name} is {text!r}, which does not fit a 64-bit timestamp.", code="INVALID_TIME")
    return time_ms
