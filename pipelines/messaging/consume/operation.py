"""The consume operation: deliver a consumer group's messages to a listener."""

import os
from collections.abc import Sequence
from dataclasses import fields
from datetime import datetime
from typing import Any

from commitlake.pipelines.engine.plugins.names import UserFunction
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.consumer import Consumer
from commitlake.pipelines.messaging.consume.member import GroupMember
from commitlake.pipelines.messaging.consume.options import QueueConfig, Rooms, conflict
from commitlake.pipelines.messaging.consume.result import ConsumeResult as ConsumeResult
from commitlake.pipelines.messaging.consume.run import PollLimits, Tally
from commitlake.pipelines.messaging.consume.share import QueueShare
from commitlake.pipelines.messaging.consume.tasks.task_delivery import TaskDelivery
from commitlake.pipelines.reading.query.queues import deliver_hint, dispatch_hint
from commitlake.pipelines.storage.store.context import JobContext


def consume(
    context: JobContext,
    *,
    group: str,
    listener: UserFunction,
    topic: str | None = None,
    filter: str | None = None,
    filter_type: str | None = None,
    from_: str | None = None,
    timestamp: int | str | datetime | None = None,
    read_from: str = "both",
    max_messages: int | None = None,
    max_bytes: int | None = None,
    max_seconds: float | None = None,
    max_rate: float | None = None,
    fair_by: str | None = None,
    max_rate_per_key: float | None = None,
    max_age: str | None = None,
    newest_only: bool = False,
    batch_size: int = 1,
    consume_threads: int = 1,
    orderly: bool | None = None,
    consume_timeout: float | None = None,
    max_reconsume_times: int | None = None,
    retry_delays: str | Sequence[str] | None = None,
    suspend_current_queue_time_millis: int = 1_000,
    hook: Any = None,
    trace: bool = False,
    model: str = "clustering",
    client_id: str | None = None,
    clients: str | Sequence[str] = (),
    rebalance: bool = False,
    strategy: str = "AVG",
    rooms: str | Rooms | None = None,
    config: str | os.PathLike[str] | QueueConfig | None = None,
    offsets_file: str | os.PathLike[str] | None = None,
    replica: str | None = None,
) -> ConsumeResult:
    """Deliver a group's dispatched messages and retries to a listener, and commit its offsets.

    Delivery is at-least-once. Offsets are committed about every 10 seconds, so a killed run repeats only its last batch.
    Failed messages are retried with backoff and eventually dead-lettered. If the group is paused, or held by `RetryLater`,
    the run delivers nothing further and succeeds. A paused group still subscribes, so that retention waits for it.

    Args:
        group: The consumer group. Created on first use.
        listener: A callable or "MODULE:NAME". It takes a `Message` and optionally a `ConsumeContext`, and returns a
            `ConsumeStatus`; None or an exception is a failure. It runs in another process, so it cannot change the
            caller's variables. If its parameter is annotated `DataFrame`, it runs on the driver with a whole batch and
            returns the columns `physical_offset` and `status`, and optionally `delay_level` and `error`.
        topic: The topic, whose retries the run also reads. Default: every topic that the group subscribes to.
        filter: Tags joined by `||`, a SQL92 expression, or "MODULE:NAME" of a class. It replaces the stored filter.
            "*" selects all messages. Without it, a filter from `subscribe` applies. If a consumer or a consumers file
            has stored the filter, a run that names its `topic` must name a filter too.
        filter_type: "TAG" (default), "SQL92" or "CLASS". Without it, a filter that looks like SQL92 or has a mistyped tag
            is refused.
        from_: Where to start a queue without an offset: "first", "last" or "timestamp". Default: "first" if the group's
            configuration allows it.
        timestamp: The earliest store time for `from_="timestamp"`.
        read_from: "memory" ignores the committed offsets and starts at `from_`. "store" and "both" use them.
        max_messages: Deliver at most this many messages.
        max_bytes: Deliver at most this many bytes, but at least one message.
        max_seconds: Stop starting listener calls after about this long.
        max_rate: The most messages per second, including retries, across the group's threads, processes, tasks and
            instances. Each instance gets a part in proportion to its queues. `batch_size` may be up to a tenth of it.
        fair_by: The name of a property, such as "tenant" or "TAGS". Its values are keys that take turns, so that one
            key's backlog does not delay the others. The messages without it share a key. `RetryLater` then holds only
            its key, and a call has messages of only one key. Set `consume_threads` too if calls can be slow.
        max_rate_per_key: Like `max_rate`, for each key of `fair_by`.
        max_age: Skip a message once this long has passed since it first fell due, such as "1h", also between its
            retries. A redrive restarts the age.
        newest_only: Skip a message if the topic has a newer one with the same set of `keys` that passes the filter and is
            not cancelled or erased. Newer means first due later. Calls for the same keys never overlap, so one
            instance reads all queues. Messages without keys are exempt.
        batch_size: Maximum messages per call. Above 1, the listener takes a list.
        consume_threads: Concurrent listener calls per process. Orderly consumption uses at most one per queue.
        orderly: Deliver each queue in order, and block it at a failed message. Default: the group's configuration.
        consume_timeout: Minutes after which a call fails. Default: the group's configuration, initially 15.
        max_reconsume_times: Retries before a message is dead-lettered. Default: the group's `retry_max_times`. If that was
            never set, an orderly run retries forever.
        retry_delays: The delay before each retry, such as `["1m", "5m", "30m"]`. The last one repeats until
            `max_reconsume_times`. A delay level that the listener sets overrides it. Default: the store's backoff.
        suspend_current_queue_time_millis: How long an orderly queue pauses after a failure, from 10 to 30,000 ms. A
            listener can override it in its `ConsumeContext`.
        hook: An object, class or "MODULE:NAME" with any of the methods `consume_message_before`, `consume_message_after`
            and `consume_message_sent_back`.
        trace: Put a trace of each delivery into RMQ_SYS_TRACE_TOPIC.
        model: "clustering" shares the messages between clients. "broadcasting" gives each client all, without retries.
        client_id: The client to consume as. Required for broadcasting. With `rebalance`, it only names the instance.
        clients: All clients that share the queues.
        rebalance: Share the queues with the group's other running instances, instead of `clients`. Needs a `Runner`.
        strategy: How queues are allocated to the clients. See `allocate`.
        rooms: The rooms for the MACHINE_ROOM strategies.
        config: Each client's queues for the CONFIG strategy, as a mapping or a JSON file.
        offsets_file: Keep a broadcasting client's offsets in this local file, in RocketMQ's format. The store gets a
            copy, which shows the client's lag.
        replica: Read messages from "master", "auto" or a replica id. Offsets and retries go to the master.

    Raises:
        BadInput: If the options are invalid, the listener cannot be loaded, or permissions deny consumption.
        StoreError: If the listener returns an invalid value, or failed messages cannot be sent back.
    """
    given = locals()
    arguments = ConsumerArguments(**{each.name: given[each.name] for each in fields(ConsumerArguments)})
    return consume_once(context, arguments)


def consume_once(context: JobContext, arguments: ConsumerArguments) -> ConsumeResult:
    """Run `consume` with its arguments as one value."""
    if arguments.rebalance:
        raise conflict(
            "--rebalance needs a consumer that keeps running. Add --every, or use a Runner in Python."
        )
    share = QueueShare(GroupMember(context, arguments), TaskDelivery(context, arguments))
    consumer = Consumer(share, Tally(context, arguments.group))
    result = consumer.poll(PollLimits())
    consumer.close()
    if result.sent_back:
        context.info(deliver_hint(result.sent_back, context.store.uri))
    if result.awaiting_dispatch:
        context.info(dispatch_hint(result.awaiting_dispatch, context.store.uri))
    return result
