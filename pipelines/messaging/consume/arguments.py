"""The arguments of `consume` as one value, for the jobs that keep a consumer running."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from os import PathLike
from typing import Any, ClassVar

from commitlake.pipelines.engine.plugins.names import UserFunction
from commitlake.pipelines.messaging.consume.options import (
    SUSPEND_MS,
    CallOptions,
    ClientOptions,
    Model,
    QueueConfig,
    Rooms,
    conflict,
    parse_choice,
    parse_names,
    parse_rooms,
    read_queue_config,
)
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.rocketmq.names import TRACE_TOPIC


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

    def call_options(self, group: SubscriptionGroupConfig) -> CallOptions:
        """Validate the arguments for listener calls, and take the missing ones from the group's configuration."""
        return CallOptions.for_group(
            group,
            is_broadcasting=self.is_broadcasting,
            batch_size=self.batch_size,
            threads=self.consume_threads,
            orderly=self.orderly,
            timeout_minutes=self.consume_timeout,
            max_reconsume_times=self.max_reconsume_times,
            suspend_ms=self.suspend_current_queue_time_millis,
            max_rate=self.max_rate,
            retry_delays=self.retry_delays,
        )

    def expect_no_conflict(self) -> None:
        """Raise BadInput if `max_rate`, `offsets_file` or `trace` contradicts another argument."""
        if self.max_rate is not None and self.is_broadcasting and not self.clients:
            raise conflict(
                "--max-rate limits the whole group, so --model broadcasting needs --clients with the names of all its "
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
