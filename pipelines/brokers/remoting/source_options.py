"""The options of the `rocketmq` data source, and the JSON form of its offsets."""

import json
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches

from commitlake.pipelines.brokers.remoting.access import (
    ACCESS_KEY,
    SECRET_KEY,
    Access,
    Endpoint,
    resolve_access,
)
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.errors import BadInput, StoreError, capitalized
from commitlake.pipelines.reading.filter.errors import FilterSyntaxError
from commitlake.pipelines.reading.filter.tags import TagFilter
from commitlake.pipelines.times import parse_time, system_time_ms

FIRST, LAST = "first", "last"
Offsets = dict[RemoteQueue, int]
# FIRST, LAST, a store time in epoch milliseconds, or offsets of some queues.
Boundary = str | int | Offsets

NAMES = (
    *("namesrv", "topic", "path", "brokers", "group", "tag", "maxOffsetsPerTrigger", "failOnDataLoss"),
    *("startingOffsets", "startingTime", "endingOffsets", "endingTime"),
    *("namespace", "namespaceV2", "tls", "tlsCa", "tlsServerName"),
)
# The Kafka source's words are accepted too.
_WORDS = {FIRST: FIRST, "earliest": FIRST, LAST: LAST, "latest": LAST}


@dataclass(frozen=True)
class SourceOptions:
    """The validated options.

    Attributes:
        tags: The tags to read; empty for all messages.
        max_offsets: The most offsets per micro-batch.
    """

    access: Access
    topics: tuple[str, ...]
    brokers: frozenset[str]
    group: str | None
    start: Boundary
    end: Boundary
    allows_loss: bool
    tags: frozenset[str] = frozenset()
    max_offsets: int | None = None

    @classmethod
    def parse(cls, options: Mapping[str, str], is_stream: bool) -> SourceOptions:
        """Raise BadInput for an unknown or invalid option. Names are case-insensitive."""
        names = {name.lower(): name for name in NAMES}
        for name in {name.lower() for name in options} - names.keys():
            similar = [f"Did you mean {names[each]}?" for each in get_close_matches(name, names, 1)]
            if "key" in name or "token" in name:
                similar = [f"Keys are read from {ACCESS_KEY} and {SECRET_KEY}."]
            raise _invalid(
                " ".join([f"There is no option {name!r}; expected one of {', '.join(NAMES)}.", *similar])
            )
        given = {names[name.lower()]: value for name, value in options.items()}
        topics = _names(given.get("topic", given.get("path", "")))
        if not topics or "namesrv" not in given:
            raise _invalid(
                'Expected the options namesrv and topic, as in .option("namesrv", "HOST:PORT").load("TOPIC").'
            )
        if is_stream and given.keys() & {"endingOffsets", "endingTime"}:
            raise _invalid("A stream has no end; remove endingOffsets and endingTime, or use spark.read.")
        endpoint = Endpoint(
            given["namesrv"],
            given.get("namespace"),
            given.get("namespaceV2"),
            _flag(given, "tls", default=False),
            given.get("tlsCa"),
            given.get("tlsServerName"),
        )
        now_ms = system_time_ms()
        start = _boundary(given, "starting", FIRST, now_ms)
        if is_stream and isinstance(start, int) and start > now_ms:
            raise _invalid(f"startingTime is {given['startingTime']!r}; expected a past time for a stream.")
        return cls(
            resolve_access(endpoint),
            tuple(dict.fromkeys(topics)),
            frozenset(_names(given.get("brokers", ""))),
            given.get("group"),
            start,
            _boundary(given, "ending", LAST, now_ms),
            not _flag(given, "failOnDataLoss", default=True),
            _tags(given.get("tag")),
            _max_offsets(given.get("maxOffsetsPerTrigger")),
        )

    def accept_loss(self, description: str) -> None:
        """Warn that messages are missing, or raise StoreError unless `failOnDataLoss` is false."""
        if not self.allows_loss:
            raise StoreError(
                f"{capitalized(description)}. Set the option failOnDataLoss to false to read on regardless.",
                code="ROCKETMQ_DATA_LOSS",
            )
        warnings.warn(description, stacklevel=2)


def nested(offsets: Offsets) -> dict[str, dict[str, dict[str, int]]]:
    """Arrange offsets by topic, broker and queue id. They are sorted, because Spark compares offsets as text.

    >>> nested({RemoteQueue("Orders", "broker-a", 0): 7})
    {'Orders': {'broker-a': {'0': 7}}}
    """
    topics: dict[str, dict[str, dict[str, int]]] = {}
    for queue, offset in sorted(offsets.items()):
        topics.setdefault(queue.topic, {}).setdefault(queue.broker_name, {})[str(queue.queue_id)] = offset
    return topics


def unnested(topics: Mapping[str, Mapping[str, Mapping[str, int]]]) -> Offsets:
    """Invert `nested`."""
    return {
        RemoteQueue(topic, broker, int(queue_id)): offset
        for topic, brokers in topics.items()
        for broker, queues in brokers.items()
        for queue_id, offset in queues.items()
    }


def _names(text: str) -> list[str]:
    return [each.strip() for each in text.split(",") if each.strip()]


def _tags(expression: str | None) -> frozenset[str]:
    try:
        parsed = TagFilter.parse(expression)
    except FilterSyntaxError:
        parsed = TagFilter()
    if not (parsed.matches_all or parsed.tags) or parsed.resembling_sql92:
        raise _invalid(
            f"The option tag is {expression!r}; expected tags with || between them. Use `where` for other conditions."
        )
    for tag, advice in parsed.likely_mistakes.items():
        # A stream's checkpoint would move past the messages that were meant.
        raise _invalid(
            f"The option tag names the single tag {tag!r}. {advice}. If a tag has that name, select it with `where` instead."
        )
    return parsed.tags


def _max_offsets(text: str | None) -> int | None:
    if text is not None and not (text.isdecimal() and int(text) > 0):
        raise _invalid(f"maxOffsetsPerTrigger is {text!r}; expected a positive whole number.")
    return None if text is None else int(text)


def _boundary(given: Mapping[str, str], side: str, default: str, now_ms: int) -> Boundary:
    offsets, moment = given.get(f"{side}Offsets"), given.get(f"{side}Time")
    if moment is not None:
        if offsets is not None:
            raise BadInput(f"{side}Offsets and {side}Time cannot be combined.", code="CONFLICTING_OPTIONS")
        return parse_time(moment, name=f"{side}Time", now_ms=now_ms)
    if offsets is None or offsets.lower() in _WORDS:
        return _WORDS[(offsets or default).lower()]
    try:
        parsed = unnested(json.loads(offsets))
        if all(type(offset) is int and offset >= 0 for offset in parsed.values()):
            return parsed
    except ValueError, AttributeError:
        pass
    raise _invalid(
        f'{side}Offsets is {offsets!r}; expected first, last, or JSON such as {{"Orders": {{"broker-a": {{"0": 7}}}}}}.'
    )


def _flag(given: Mapping[str, str], name: str, default: bool) -> bool:
    value = given.get(name, str(default)).lower()
    if value not in ("true", "false"):
        raise _invalid(f"{name} is {given[name]!r}; expected true or false.")
    return value == "true"


def _invalid(text: str) -> BadInput:
    return BadInput(text, code="INVALID_OPTION")
