"""The `put_messages` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.put_options import BatchId, ForceClock, Format, OnBad
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.produce import operation
from commitlake.pipelines.rocketmq.compression import Codec


@job
def put_messages(
    run: Run,
    input_: Annotated[str, typer.Option("--input", metavar="PATH", help="A file or directory of messages.")],
    format_: Format = "jsonl",
    batch_id: BatchId = None,
    on_bad: OnBad = "reject",
    selector: Annotated[
        str, typer.Option(help="Queue selector: round_robin, hash (of sharding_key), random or MODULE:NAME.")
    ] = "round_robin",
    compress_over: Annotated[
        int | None, typer.Option(metavar="BYTES", min=1, help="Compress bodies of at least this size.")
    ] = None,
    compression: Annotated[
        Codec, typer.Option(help="Codec for --compress-over. RocketMQ consumers can read all three.")
    ] = Codec.zlib,
    split_batches: Annotated[
        bool,
        typer.Option(
            "--split-batches",
            help="Split message batches that exceed maxMessageSize instead of rejecting them.",
        ),
    ] = False,
    local_transaction: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:NAME",
            help="Function execute(message) -> TransactionState that ends each half message. If the send status is not "
            "SEND_OK, the messages are rolled back without calling it.",
        ),
    ] = None,
    hook: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:NAME", help="Send hook with send_message_before and send_message_after methods."
        ),
    ] = None,
    trace: Annotated[
        bool, typer.Option("--trace", help="Record a trace of each message in RMQ_SYS_TRACE_TOPIC.")
    ] = False,
    wait_for_replicas: Annotated[
        int | None,
        typer.Option(
            metavar="MS",
            min=0,
            help="Wait up to MS milliseconds for inSyncReplicas replicas to have the messages.",
        ),
    ] = None,
    force_clock: ForceClock = False,
) -> operation.PutResult:
    """Validate messages and append them to the commit log."""
    return operation.put_messages(
        run,
        input_,
        format=format_,
        batch_id=batch_id,
        on_bad=on_bad,
        selector=selector,
        compress_over=compress_over,
        compression=compression,
        split_batches=split_batches,
        local_transaction=local_transaction,
        hook=hook,
        trace=trace,
        wait_for_replicas_ms=wait_for_replicas,
        force_clock=force_clock,
    )


if __name__ == "__main__":
    main(put_messages)
