"""The `put_messages` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.input_options import INPUT_PATHS, message_input_options
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.put_options import (
    BatchId,
    ForceClock,
    OnBad,
    SkipChangeCommits,
)
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce import operation
from commitlake.pipelines.storage.rocketmq.compression import Codec


@job
@message_input_options
def put_messages(
    run: Run,
    input_options: InputOptions,
    input_: Annotated[list[str], INPUT_PATHS],
    batch_id: BatchId = None,
    on_bad: OnBad = "reject",
    check_body: Annotated[
        bool,
        typer.Option(
            "--check-body", help="Treat a row as invalid if its body does not fit its topic's schema."
        ),
    ] = False,
    dispatch: Annotated[
        bool, typer.Option("--dispatch", help="Dispatch afterwards, so that consumers see the messages.")
    ] = False,
    starting_version: Annotated[
        int | None,
        typer.Option(metavar="VERSION", help="Skip the commits of a Delta input before this version."),
    ] = None,
    skip_change_commits: SkipChangeCommits = False,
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
    transaction_arg: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT", help="Second argument for the local transaction: execute(message, arg)."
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
    """Append the messages of new files or Delta commits to the commit log."""
    result = operation.put_messages(
        run,
        input_,
        batch_id=batch_id,
        on_bad=on_bad,
        check_body=check_body,
        dispatch=dispatch,
        starting_version=starting_version,
        skip_change_commits=skip_change_commits,
        selector=selector,
        compress_over=compress_over,
        compression=compression,
        split_batches=split_batches,
        local_transaction=local_transaction,
        transaction_arg=transaction_arg,
        hook=hook,
        trace=trace,
        wait_for_replicas_ms=wait_for_replicas,
        force_clock=force_clock,
        **vars(input_options),
    )
    if result.appended and not dispatch:
        run.info(
            f"{plural(result.appended, 'new message awaits', 'new messages await')} `commitlake dispatch`; "
            "--dispatch does both steps at once"
        )
    has_new_rows = result.appended or result.rejected or result.duplicates or result.cancelled is not None
    if batch_id is None and result.already and not has_new_rows:
        run.info(
            "Nothing new: this input was already put. Changed parsing or mapping options apply only to new input."
        )
    return result


if __name__ == "__main__":
    main(put_messages)
