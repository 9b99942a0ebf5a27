"""The `consume` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.options import ReplicaOption
from commitlake.jobs.launch.panels import FIRST, in_panels
from commitlake.jobs.launch.repeating import Every, For, MetricsHost, MetricsPort, run_job, schedule_of
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.consume import operation
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.options import SUSPEND_MS, From, Model, ReadFrom
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK
from commitlake.pipelines.workflows.cycle.consuming import ConsumerRounds


@job
@in_panels(
    {
        FIRST: "group listener topic every filter_ filter_type orderly consume_threads",
        "Listener calls": "batch_size consume_timeout max_reconsume_times retry_delays "
        "suspend_current_queue_time_millis hook trace",
        "Where to start": "from_ timestamp read_from replica",
        "Limits": "max_rate fair_by max_rate_per_key max_age newest_only max_messages max_bytes max_seconds for_",
        "Several clients": "rebalance model client_id clients strategy rooms config offsets_file",
        "Metrics": "metrics_port metrics_host",
    }
)
def consume(
    run: Run,
    group: Annotated[str, typer.Option(help="The consumer group.")],
    listener: Annotated[
        str,
        typer.Option(
            metavar="MODULE:NAME", help="Function that takes a message and returns a ConsumeStatus."
        ),
    ],
    topic: Annotated[
        str | None, typer.Option(help="The topic. Default: every topic that the group subscribes to.")
    ] = None,
    filter_type: Annotated[str | None, typer.Option(help="TAG, SQL92 or CLASS. Default: TAG.")] = None,
    filter_: Annotated[
        str | None,
        typer.Option(
            "--filter",
            help="Tags joined by ||, a SQL92 expression, or MODULE:NAME of a class. Default: the filter that subscribe "
            "has stored, or * for all messages. Required with --topic if a consumer has stored a filter.",
        ),
    ] = None,
    from_: Annotated[
        From | None,
        typer.Option(
            "--from",
            help="Where to start a queue without an offset. Default: first, or last if the group has "
            "--no-from-min-enable.",
        ),
    ] = None,
    timestamp: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Earliest store time for --from timestamp: ISO time, now, -10m, yyyy-MM-dd#HH:mm:ss:SSS or epoch "
            "milliseconds.",
        ),
    ] = None,
    read_from: Annotated[
        ReadFrom, typer.Option(help="memory ignores the committed offsets and starts at --from.")
    ] = ReadFrom.both,
    max_messages: Annotated[
        int | None, typer.Option(min=1, help="Deliver at most this many messages.")
    ] = None,
    max_bytes: Annotated[
        int | None, typer.Option(min=1, help="Deliver at most this many bytes, but at least one message.")
    ] = None,
    max_seconds: Annotated[
        float | None, typer.Option(min=0, help="Stop starting listener calls after about this many seconds.")
    ] = None,
    max_rate: Annotated[
        float | None, typer.Option(help="Messages per second for the whole group, including retries.")
    ] = None,
    fair_by: Annotated[
        str | None,
        typer.Option(
            metavar="PROPERTY", help="Let the values of this property, such as tenant or TAGS, take turns."
        ),
    ] = None,
    max_rate_per_key: Annotated[
        float | None, typer.Option(help="Messages per second for each value of --fair-by, including retries.")
    ] = None,
    max_age: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION", help="Skip a message this long after it first fell due, such as 1h."
        ),
    ] = None,
    newest_only: Annotated[
        bool, typer.Option("--newest-only", help="Skip a message if a newer one has the same keys.")
    ] = False,
    batch_size: Annotated[
        int, typer.Option(min=1, help="Maximum messages per call. Above 1, the listener takes a list.")
    ] = 1,
    consume_threads: Annotated[
        int,
        typer.Option(
            min=1, help="Concurrent listener calls per process. --orderly uses at most one per queue."
        ),
    ] = 1,
    orderly: Annotated[
        bool | None,
        typer.Option(
            help="Deliver each queue in order, and block it at a failed message. Default: the group's configuration."
        ),
    ] = None,
    consume_timeout: Annotated[
        float | None,
        typer.Option(
            metavar="MINUTES",
            min=0,
            help="Fail a call that takes longer. Default: the group's configuration, initially 15.",
        ),
    ] = None,
    max_reconsume_times: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="Retries before a message is dead-lettered. Default: the group's --retry-max-times. If that was never "
            "set, an orderly run retries forever.",
        ),
    ] = None,
    retry_delays: Annotated[
        str | None,
        typer.Option(metavar="1m,5m,30m", help="The delay before each retry. The last one repeats."),
    ] = None,
    suspend_current_queue_time_millis: Annotated[
        int,
        typer.Option(
            metavar="MS", help="How long an orderly queue pauses after a failure, from 10 to 30000."
        ),
    ] = SUSPEND_MS,
    hook: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:NAME",
            help="Class with consume_message_before, consume_message_after or consume_message_sent_back.",
        ),
    ] = None,
    trace: Annotated[
        bool, typer.Option("--trace", help="Put a trace of each delivery into RMQ_SYS_TRACE_TOPIC.")
    ] = False,
    rebalance: Annotated[
        bool,
        typer.Option(
            "--rebalance", help="Share the queues with the group's other running instances. Needs --every."
        ),
    ] = False,
    model: Annotated[
        Model,
        typer.Option(
            help="clustering shares messages between clients; broadcasting gives each client all, without retries."
        ),
    ] = Model.clustering,
    client_id: Annotated[
        str | None, typer.Option(help="The client to consume as. Required for broadcasting.")
    ] = None,
    clients: Annotated[
        str | None, typer.Option(metavar="A,B,C", help="All clients that share the queues.")
    ] = None,
    strategy: Annotated[
        str,
        typer.Option(
            help="Queue allocation: AVG, AVG_BY_CIRCLE, CONSISTENT_HASH, MACHINE_ROOM, MACHINE_ROOM_NEARBY or CONFIG."
        ),
    ] = "AVG",
    rooms: Annotated[
        str | None,
        typer.Option(
            "--rooms",
            metavar="ROOMS",
            help="For MACHINE_ROOM, the rooms to read: A,B. For MACHINE_ROOM_NEARBY, the room of every broker and "
            "client: NAME=ROOM,NAME=ROOM.",
        ),
    ] = None,
    config: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="For CONFIG, a JSON object that maps each client to a list of BROKER:QUEUE."
        ),
    ] = None,
    offsets_file: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="Keep a broadcasting client's offsets in this file, in RocketMQ's format."
        ),
    ] = None,
    replica: ReplicaOption = None,
    every: Every = None,
    for_: For = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
) -> operation.ConsumeResult | dict[str, Any]:
    """Deliver a consumer group's messages to a Python listener."""
    schedule = schedule_of(every, for_, metrics_port)
    arguments = ConsumerArguments(
        group=group,
        listener=listener,
        topic=topic,
        filter_type=filter_type,
        filter=filter_,
        from_=from_,
        timestamp=timestamp,
        read_from=read_from,
        max_messages=max_messages,
        max_bytes=max_bytes,
        max_seconds=max_seconds,
        max_rate=max_rate,
        fair_by=fair_by,
        max_rate_per_key=max_rate_per_key,
        max_age=max_age,
        newest_only=newest_only,
        retry_delays=retry_delays,
        batch_size=batch_size,
        consume_threads=consume_threads,
        orderly=orderly,
        consume_timeout=consume_timeout,
        max_reconsume_times=max_reconsume_times,
        suspend_current_queue_time_millis=suspend_current_queue_time_millis,
        hook=hook,
        trace=trace,
        model=model,
        client_id=client_id,
        clients=clients or (),
        rebalance=rebalance,
        strategy=strategy,
        rooms=rooms,
        config=config,
        offsets_file=offsets_file,
        replica=replica,
    )
    if every is None:
        return operation.consume_once(run, arguments)
    return run_job(run, ConsumerRounds(run, schedule, arguments), schedule, metrics_port, metrics_host)


if __name__ == "__main__":
    main(consume)
