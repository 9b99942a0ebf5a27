"""The arguments of `consume` as one value, and their validation."""

import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from os import PathLike
from typing import Any, ClassVar

from commitlake.pipelines.engine.plugins.names import UserFunction
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.options import (
    MAX_SUSPEND_MS,
    MIN_SUSPEND_MS,
    SUSPEND_MS,
    CallOptions,
    ClientOptions,
    From,
    Model,
    QueueConfig,
    ReadFrom,
    Rooms,
    StartOptions,
    conflict,
    expect_number,
    parse_choice,
    parse_names,
    parse_rooms,
    read_queue_config,
)
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.rocketmq.limits import RESERVED_PROPERTIES
from commitlake.pipelines.storage.rocketmq.names import TRACE_TOPIC
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.times import parse_duration_ms

# The limit of consumeThreadMax in RocketMQ's client.
MAX_THREADS = 1_000
MAX_RETRY_DELAY_MS = 365 * 86_400_000


@dataclass(frozen=True, kw_only=True)
class ConsumerArguments:
    """The arguments of `consume`, which documents them."""

    # Whether leaving out `filter` removes a filter that a consumer has stored. If not, the run is refused.
    omission_removes_filter: ClassVar[bool] = False

    group: str
    listener: UserFunction
    topic: str | None = None
    filter: str | None = None
    filter_type: str | None = None
    from_: str | None = None
    timestamp: int | str | datetime | None = None
    read_from: str = "both"
    max_messages: int | None = None
    max_bytes: int | None = None
    max_seconds: float | None = None
    max_rate: float | None = None
    fair_by: str | None = None
    max_rate_per_key: float | None = None
    max_age: str | None = None
    newest_only: bool = False
    batch_size: int = 1
    consume_threads: int = 1
    orderly: bool | None = None
    consume_timeout: float | None = None
    max_reconsume_times: int | None = None
    retry_delays: str | Sequence[str] | None = None
    suspend_current_queue_time_millis: int = SUSPEND_MS
    hook: Any = None
    trace: bool = False
    model: str = "clustering"
    client_id: str | None = None
    clients: str | Sequence[str] = ()
    rebalance: bool = False
    strategy: str = "AVG"
    rooms: str | Rooms | None = None
    config: str | PathLike[str] | QueueConfig | None = None
    offsets_file: str | PathLike[str] | None = None
    replica: str | None = None

    @property
    def is_broadcasting(self) -> bool:
        return parse_choice("--model", self.model, Model) == Model.broadcasting

    @property
    def has_rate(self) -> bool:
        return (self.max_rate, self.max_rate_per_key) != (None, None)

    @property
    def has_limit(self) -> bool:
        return (self.max_messages, self.max_bytes, self.max_seconds) != (None, None, None)

    def client_options(self) -> ClientOptions:
        """Validate the arguments that identify the client and its queues."""
        return ClientOptions(
            self.is_broadcasting,
            self.client_id,
            parse_names(self.clients),
            self.strategy,
            parse_rooms(self.rooms),
            read_queue_config(self.config),
            self.rebalance,
        )

    def start_options(self, group: SubscriptionGroupConfig, timestamp_ms: int | None = None) -> StartOptions:
        """Validate where a queue without an offset starts, given the resolved `timestamp`. The group has the default."""
        default = StartOptions.default(group.consume_from_min_enable).from_
        start = default if self.from_ is None else parse_choice("--from", self.from_, From)
        if (start == From.timestamp) != (timestamp_ms is not None):
            raise conflict("--from timestamp and --timestamp must be used together.")
        if start == From.first and not group.consume_from_min_enable:
            raise BadInput(
                f"Group {group.group} is not allowed to start at the first message. Use --from last, or run "
                f"`topics update-group {shlex.quote(group.group)} --from-min-enable`.",
                code="CONSUME_FROM_FIRST_DISABLED",
            )
        ignores_offsets = parse_choice("--read-from", self.read_from, ReadFrom) == ReadFrom.memory
        return StartOptions(start, timestamp_ms, ignores_offsets, is_default=self.from_ is None)

    def call_options(self, group: SubscriptionGroupConfig) -> CallOptions:
        """Validate the arguments for listener calls, and take the missing ones from the group's configuration."""
        orderly, minutes, max_reconsume_times = self.orderly, self.consume_timeout, self.max_reconsume_times
        is_broadcasting, suspend_ms = self.is_broadcasting, self.suspend_current_queue_time_millis
        expect_number("--batch-size", self.batch_size, 1)
        expect_number("--consume-threads", self.consume_threads, 1, MAX_THREADS)
        expect_number("--consume-timeout", minutes, 0.0)
        expect_number("--max-reconsume-times", max_reconsume_times, 0)
        expect_number("--suspend-current-queue-time-millis", suspend_ms, MIN_SUSPEND_MS, MAX_SUSPEND_MS)
        if is_broadcasting and orderly:
            raise conflict("--orderly cannot be combined with --model broadcasting.")
        if orderly is None:
            orderly = group.consume_message_orderly and not is_broadcasting
        if max_reconsume_times is None:
            # RocketMQ retries orderly messages forever by default (docs/rocketmq/delay-retry-transaction.md 4.7).
            max_reconsume_times = INT_MAX if orderly and not group.has_retry_limit else group.retry_max_times
        for option, rate in (("--max-rate", self.max_rate), ("--max-rate-per-key", self.max_rate_per_key)):
            if rate is not None:
                _expect_rate(option, rate, self.batch_size)
        if self.fair_by is not None and orderly:
            raise conflict(
                f"--fair-by would reorder the queues of group {group.group}, which is orderly. Omit it, or pass "
                "--no-orderly."
            )
        if self.retry_delays is not None and is_broadcasting:
            raise conflict(
                "--retry-delays cannot be combined with --model broadcasting, which has no retries."
            )
        if self.retry_delays is not None and orderly:
            raise conflict(
                f"--retry-delays does not apply to group {group.group}, because an orderly group retries in place. Set "
                "--suspend-current-queue-time-millis instead, or raise RetryLater in the listener for a longer pause."
            )
        return CallOptions(
            min(self.batch_size, INT_MAX),
            self.consume_threads,
            orderly,
            (group.consume_timeout_minute if minutes is None else minutes) * 60,
            max_reconsume_times,
            suspend_ms,
            self.max_rate,
            () if self.retry_delays is None else _parse_delays_ms(self.retry_delays),
            None if self.max_age is None else _parse_max_age_ms(self.max_age),
            self.newest_only,
            self.trace,
            self.fair_by,
            self.max_rate_per_key,
        )

    def expect_no_conflict(self) -> None:
        """Raise BadInput if a rate, `fair_by`, `newest_only`, `offsets_file` or `trace` contradicts another argument."""
        if self.fair_by is not None:
            _expect_key_property(self.fair_by)
            if self.offsets_file is not None or self.read_from == ReadFrom.memory:
                raise conflict(
                    "--fair-by keeps the position of each lagging key in the store, so it cannot be combined with "
                    "--offsets-file or --read-from memory."
                )
        elif self.max_rate_per_key is not None:
            raise conflict(
                "--max-rate-per-key needs --fair-by, which names the property whose values are the keys."
            )
        if self.newest_only and (self.rebalance or (self.clients and not self.is_broadcasting)):
            raise conflict(
                "--newest-only cannot be combined with --rebalance or --clients, because messages with the same keys can be "
                "in different queues, and their calls must not overlap. Run one instance; a second one is its standby."
            )
        if self.has_rate and self.is_broadcasting and not self.clients:
            option = "--max-rate-per-key" if self.max_rate is None else "--max-rate"
            raise conflict(
                f"{option} limits the whole group, so --model broadcasting needs --clients with the names of all its "
                "clients. Each gets an equal part of the rate."
            )
        if self.offsets_file is not None and not self.is_broadcasting:
            raise conflict(
                "--offsets-file needs --model broadcasting. In clustering mode the store keeps the offsets."
            )
        if self.trace and self.topic == TRACE_TOPIC:
            raise conflict(
                f"Consuming {TRACE_TOPIC} with --trace would write new traces to that same topic. Omit --trace."
            )


def _expect_key_property(name: str) -> None:
    if not isinstance(name, str) or not name.isprintable() or not name or name != name.strip():
        raise BadInput(
            f"--fair-by is {name!r}; expected the name of a property, such as tenant or TAGS.",
            code="INVALID_OPTION",
        )
    if name in RESERVED_PROPERTIES and name not in ("KEYS", "TAGS"):
        raise BadInput(
            f"--fair-by is {name!r}, which the store sets itself. Name a property of your own, TAGS or KEYS.",
            code="INVALID_OPTION",
        )


def _expect_rate(option: str, max_rate: float, batch_size: int) -> None:
    if type(max_rate) is bool or not isinstance(max_rate, int | float) or not 0 < max_rate < math.inf:
        raise BadInput(
            f"{option} is {max_rate!r}; expected a number of messages per second above 0.",
            code="INVALID_OPTION",
        )
    if batch_size > max(max_rate / 10, 1):
        raise conflict(
            f"--batch-size is {batch_size}, so one call could exceed {option} {max_rate:g} by more than a tenth. Lower "
            f"--batch-size to {max(int(max_rate / 10), 1)}, or raise {option} to {10 * batch_size}."
        )


def _parse_max_age_ms(max_age: str) -> int:
    if not (max_age_ms := parse_duration_ms(str(max_age), name="--max-age")):
        raise BadInput(f"--max-age is {max_age!r}; expected at least 1ms, such as 1h.", code="INVALID_OPTION")
    return max_age_ms


def _parse_delays_ms(delays: str | Sequence[str]) -> tuple[int, ...]:
    texts = parse_names(delays) if isinstance(delays, str | list | tuple) else []
    delays_ms = tuple(parse_duration_ms(str(each), name="A delay of --retry-delays") for each in texts)
    if not delays_ms or max(delays_ms) > MAX_RETRY_DELAY_MS:
        raise BadInput(
            f"--retry-delays is {delays!r}; expected one or more durations of up to 365d, such as 1m, 5m and 30m.",
            code="INVALID_OPTION",
        )
    return delays_ms
