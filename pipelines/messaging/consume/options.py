"""Classes that hold and validate the options of `consume`, one for each set of related options."""

import json
import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING

from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.messaging.consume.allocation import STRATEGIES
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.times import parse_duration_ms

if TYPE_CHECKING:  # a listener's process imports this module, but not PySpark
    from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig

Rooms = Sequence[str] | Mapping[str, str]
QueueConfig = Mapping[str, Sequence[str]]

# The limit of consumeThreadMax in RocketMQ's client.
MAX_THREADS = 1_000
# How long an orderly queue pauses after a failure: RocketMQ's default and limits.
SUSPEND_MS, MIN_SUSPEND_MS, MAX_SUSPEND_MS = 1_000, 10, 30_000
MAX_RETRY_DELAY_MS = 365 * 86_400_000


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
    def for_group(
        cls,
        group: SubscriptionGroupConfig,
        from_: str | None = None,
        timestamp_ms: int | None = None,
        read_from: str = ReadFrom.both,
    ) -> StartOptions:
        """Validate the options, and take the default start from the group's configuration."""
        default = From.first if group.consume_from_min_enable else From.last
        start = default if from_ is None else parse_choice("--from", from_, From)
        if (start == From.timestamp) != (timestamp_ms is not None):
            raise conflict("--from timestamp and --timestamp must be used together.")
        if start == From.first and not group.consume_from_min_enable:
            raise BadInput(
                f"Group {group.group} is not allowed to start at the first message. Use --from last, or run "
                f"`topics update-group {shlex.quote(group.group)} --from-min-enable`.",
                code="CONSUME_FROM_FIRST_DISABLED",
            )
        ignores_offsets = parse_choice("--read-from", read_from, ReadFrom) == ReadFrom.memory
        return cls(start, timestamp_ms, ignores_offsets, is_default=from_ is None)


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
    """

    batch_size: int = 1
    threads: int = 1
    orderly: bool = False
    timeout_seconds: float = 900.0
    max_reconsume_times: int = INT_MAX
    suspend_ms: int = SUSPEND_MS
    max_rate: float | None = None
    retry_delays_ms: tuple[int, ...] = ()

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

    @classmethod
    def for_group(
        cls,
        group: SubscriptionGroupConfig,
        *,
        is_broadcasting: bool = False,
        batch_size: int = 1,
        threads: int = 1,
        orderly: bool | None = None,
        timeout_minutes: float | None = None,
        max_reconsume_times: int | None = None,
        suspend_ms: int = SUSPEND_MS,
        max_rate: float | None = None,
        retry_delays: str | Sequence[str] | None = None,
    ) -> CallOptions:
        """Validate the options, and take those that are None from the group's configuration."""
        expect_number("--batch-size", batch_size, 1)
        expect_number("--consume-threads", threads, 1, MAX_THREADS)
        expect_number("--consume-timeout", timeout_minutes, 0.0)
        expect_number("--max-reconsume-times", max_reconsume_times, 0)
        expect_number("--suspend-current-queue-time-millis", suspend_ms, MIN_SUSPEND_MS, MAX_SUSPEND_MS)
        if is_broadcasting and orderly:
            raise conflict("--orderly cannot be combined with --model broadcasting.")
        if orderly is None:
            orderly = group.consume_message_orderly and not is_broadcasting
        if timeout_minutes is None:
            timeout_minutes = group.consume_timeout_minute
        if max_reconsume_times is None:
            # RocketMQ retries orderly messages forever by default (docs/rocketmq/delay-retry-transaction.md 4.7).
            max_reconsume_times = INT_MAX if orderly and not group.has_retry_limit else group.retry_max_times
        if max_rate is not None:
            _expect_rate(max_rate, batch_size)
        if retry_delays is not None and is_broadcasting:
            raise conflict(
                "--retry-delays cannot be combined with --model broadcasting, which has no retries."
            )
        if retry_delays is not None and orderly:
            raise conflict(
                f"--retry-delays does not apply to group {group.group}, because an orderly group retries in place. Set "
                "--suspend-current-queue-time-millis instead, or raise RetryLater in the listener for a longer pause."
            )
        return cls(
            min(batch_size, INT_MAX),
            threads,
            orderly,
            timeout_minutes * 60,
            max_reconsume_times,
            suspend_ms,
            max_rate,
            () if retry_delays is None else _parse_delays_ms(retry_delays),
        )


def _expect_rate(max_rate: float, batch_size: int) -> None:
    if type(max_rate) is bool or not isinstance(max_rate, int | float) or not 0 < max_rate < math.inf:
        raise BadInput(
            f"--max-rate is {max_rate!r}; expected a number of messages per second above 0.",
            code="INVALID_OPTION",
        )
    if batch_size > max(max_rate / 10, 1):
        raise conflict(
            f"--batch-size is {batch_size}, so one call could exceed --max-rate {max_rate:g} by more than a tenth. Lower "
            f"--batch-size to {max(int(max_rate / 10), 1)}, or raise --max-rate to {10 * batch_size}."
        )


def _parse_delays_ms(delays: str | Sequence[str]) -> tuple[int, ...]:
    texts = parse_names(delays) if isinstance(delays, str | list | tuple) else []
    delays_ms = tuple(parse_duration_ms(str(each), name="A delay of --retry-delays") for each in texts)
    if not delays_ms or max(delays_ms) > MAX_RETRY_DELAY_MS:
        raise BadInput(
            f"--retry-delays is {delays!r}; expected one or more durations of up to 365d, such as 1m, 5m and 30m.",
            code="INVALID_OPTION",
        )
    return delays_ms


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
