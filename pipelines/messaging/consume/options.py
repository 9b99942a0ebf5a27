"""Classes that hold and validate the options of `consume`, one for each set of related options."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from os import PathLike
from pathlib import Path

from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.messaging.consume.allocation import STRATEGIES
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX

Rooms = Sequence[str] | Mapping[str, str]
QueueConfig = Mapping[str, Sequence[str]]

# How long an orderly queue pauses after a failure: RocketMQ's default and limits.
SUSPEND_MS, MIN_SUSPEND_MS, MAX_SUSPEND_MS = 1_000, 10, 30_000


class Model(StrEnum):
    clustering = "clustering"
    broadcasting = "broadcasting"


class From(StrEnum):
    first = "first"
    last = "last"
    timestamp = "timestamp"


class ReadFrom(StrEnum):
    memory = "memory"
    store = "store"
    both = "both"


@dataclass(frozen=True)
class SubscriptionOptions:
    """The topic and filter to consume. Without a topic, the group's stored subscriptions apply."""

    topic: str | None = None
    filter_type: str | None = None
    filter: str | None = None

    def __post_init__(self) -> None:
        if self.filter_type is not None and self.filter is None:
            raise conflict(f"--filter-type {self.filter_type} needs --filter.")
        if self.filter is not None and self.topic is None:
            raise conflict("--filter needs --topic.")


@dataclass(frozen=True)
class ClientOptions:
    """The identity of this client, and how the group's clients share queues. See `allocate`."""

    is_broadcasting: bool = False
    client_id: str | None = None
    clients: Sequence[str] = ()
    strategy: str = "AVG"
    rooms: Rooms | None = None
    config: QueueConfig | None = None
    rebalances: bool = False

    def __post_init__(self) -> None:
        if self.rebalances:
            self._expect_can_rebalance()
        if self.is_broadcasting and self.client_id is None:
            raise conflict("--model broadcasting needs --client-id, because each client has its own offsets.")
        if self.client_id is not None and not self.client_id.strip():
            raise BadInput("--client-id is empty; expected a client name.", code="INVALID_OPTION")
        if self.clients and self.client_id is not None and self.client_id not in self.clients:
            raise conflict(
                f"--client-id {self.client_id!r} is not one of --clients {', '.join(map(repr, self.clients))}."
            )

    @property
    def offsets_id(self) -> str:
        """The client id under which offsets are stored; empty in clustering mode, where all clients share them."""
        return (self.client_id or "") if self.is_broadcasting else ""

    def needs_locks(self, orderly: bool) -> bool:
        """Return whether the run must lock its queues.

        Broadcasting needs no locks. Nor does a client that is allocated its own queues through `client_id` and `clients`,
        unless it consumes in order: then it locks them anyway, as in RocketMQ.
        """
        has_own_queues = bool(self.clients) and self.client_id is not None
        return not self.is_broadcasting and (orderly or not has_own_queues)

    def _expect_can_rebalance(self) -> None:
        if self.is_broadcasting:
            raise conflict(
                "--rebalance cannot be combined with --model broadcasting, in which each client reads every queue."
            )
        if self.clients:
            raise conflict("--rebalance finds the running clients by itself. Omit --clients.")
        if self.strategy not in STRATEGIES:
            raise conflict(
                f"--strategy is {self.strategy!r}, but --rebalance needs one of {', '.join(STRATEGIES)}, which work for any "
                "set of clients."
            )


@dataclass(frozen=True)
class StartOptions:
    """Where to start a queue that has no committed offset, or every queue if `ignores_offsets`.

    Attributes:
        is_default: Whether `from_` comes from the group's configuration instead of the caller.
    """

    from_: From
    timestamp_ms: int | None = None
    ignores_offsets: bool = False
    is_default: bool = field(default=False, compare=False)

    @classmethod
    def default(cls, consume_from_min_enable: bool) -> StartOptions:
        return cls(From.first if consume_from_min_enable else From.last, is_default=True)


@dataclass(frozen=True)
class CallOptions:
    """The batch size, concurrency, ordering, timeout and retry limit of listener calls.

    Attributes:
        batch_size: Maximum messages per call. Above 1, the listener takes a list.
        threads: Concurrent calls per process.
        timeout_seconds: Time limit per call.
        max_reconsume_times: Retries before a message is dead-lettered.
        suspend_ms: The pause of an orderly queue after a failure.
        max_rate: The messages per second of the whole group.
        retry_delays_ms: The group's own backoff schedule, whose last delay repeats. Empty for the store's.
        max_age_ms: How long after it first fell due a message may still be called.
        newest_only: Skip a message if a newer one has the same keys.
        is_traced: Report the start and duration of each call.
        fair_by: The property whose values take turns.
        max_rate_per_key: The messages per second of each such value.
    """

    batch_size: int = 1
    threads: int = 1
    orderly: bool = False
    timeout_seconds: float = 900.0
    max_reconsume_times: int = INT_MAX
    suspend_ms: int = SUSPEND_MS
    max_rate: float | None = None
    retry_delays_ms: tuple[int, ...] = ()
    max_age_ms: int | None = None
    newest_only: bool = False
    is_traced: bool = False
    fair_by: str | None = None
    max_rate_per_key: float | None = None

    @property
    def is_serial(self) -> bool:
        """Whether a queue has one call at a time."""
        return self.orderly or self.threads == 1

    @property
    def retries_forever(self) -> bool:
        """Whether no message may be overtaken, even by becoming a dead letter."""
        return self.orderly and self.max_reconsume_times == INT_MAX

    def pause_ms(self, requested_ms: int) -> int:
        """Return the pause that applies if a listener has set this one in its context.

        >>> [CallOptions().pause_ms(each) for each in (-1, 0, 5_000, 60_000)]
        [1000, 10, 5000, 30000]
        """
        return (
            self.suspend_ms if requested_ms == -1 else min(max(requested_ms, MIN_SUSPEND_MS), MAX_SUSPEND_MS)
        )


@dataclass(frozen=True)
class RunLimits:
    """Limits that end a consumer run before its queues are drained. None means no limit."""

    messages: int | None = None
    size_bytes: int | None = None
    seconds: float | None = None

    def __post_init__(self) -> None:
        expect_number("--max-messages", self.messages, 1)
        expect_number("--max-bytes", self.size_bytes, 1)
        expect_number("--max-seconds", self.seconds, 0.0)


def conflict(text: str) -> BadInput:
    """Build the error for options that contradict or require each other."""
    return BadInput(text, code="CONFLICTING_OPTIONS")


def expect_number(option: str, value: float | None, minimum: float, maximum: int | None = None) -> None:
    """Raise BadInput unless the value is None or within the bounds. If `minimum` is an int, the value must be one too."""
    if value is None:
        return
    if not (isinstance(value, int | type(minimum)) and minimum <= value <= (maximum or value)):
        kind = "an integer" if isinstance(minimum, int) else "a number"
        bounds = f"of at least {minimum:g}" if maximum is None else f"from {minimum} to {maximum}"
        raise BadInput(f"{option} is {value!r}; expected {kind} {bounds}.", code="INVALID_OPTION")


def parse_choice[Choice: StrEnum](option: str, value: str, choices: type[Choice]) -> Choice:
    """Convert a string to an enum member. Raises BadInput if there is none."""
    try:
        return choices(value)
    except ValueError:
        raise BadInput(
            f"{option} is {value!r}; expected one of {', '.join(choices)}.", code="INVALID_OPTION"
        ) from None


def parse_names(names: str | Sequence[str]) -> list[str]:
    """Accept names as a sequence or as comma-separated text."""
    return (
        [name.strip() for name in names.split(",") if name.strip()] if isinstance(names, str) else list(names)
    )


def parse_rooms(rooms: str | Rooms | None) -> Rooms | None:
    """Parse `A,B` into a list or `NAME=ROOM,...` into a mapping. Other values pass through."""
    if not isinstance(rooms, str):
        return rooms
    if "=" not in rooms:
        return parse_names(rooms)
    pairs = [word.partition("=") for word in parse_names(rooms)]
    if not all(name and room for name, _, room in pairs):
        raise BadInput(
            f"--rooms is {rooms!r}; expected A,B or NAME=ROOM,NAME=ROOM.", code="INVALID_ALLOCATION"
        )
    return {name: room for name, _, room in pairs}


def read_queue_config(config: str | PathLike[str] | QueueConfig | None) -> QueueConfig | None:
    """Return each client's queues, from a mapping or a JSON file. Raises BadInput if it is unreadable or malformed."""
    if config is None:
        return None
    try:
        given = config if isinstance(config, Mapping) else json.loads(Path(config).read_bytes())
    except (OSError, ValueError, RecursionError) as failure:
        raise BadInput(
            f"--config {config} cannot be read: {with_period(failure)}", code="INVALID_ALLOCATION"
        ) from failure
    is_valid = isinstance(given, Mapping) and all(
        isinstance(queues, list | tuple) and all(isinstance(queue, str) for queue in queues)
        for queues in given.values()
    )
    if not is_valid:
        raise BadInput(
            f'--config {config}: expected the queues of each client, {{"client": ["broker:0", …]}}.',
            code="INVALID_ALLOCATION",
        )
    return given
