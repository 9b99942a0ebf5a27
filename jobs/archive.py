"""The `archive` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch import remote_options as remote
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.repeating import Every, For, run_job, schedule_of
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.archive import operation
from commitlake.pipelines.brokers.remoting.access import Endpoint
from commitlake.pipelines.workflows.repeating.remote import archive_rounds


@job
def archive(
    run: Run,
    namesrv: remote.Namesrv,
    topic: Annotated[
        list[str] | None,
        typer.Option(
            help="Topics to archive, or patterns such as 'cdc*,!*_test'. Repeatable, or separated by commas."
        ),
    ] = None,
    all_topics: Annotated[
        bool, typer.Option("--all-topics", help="Archive every topic except system and retry topics.")
    ] = False,
    from_: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="first|last|resume|TIME",
            help="Where to start a topic that was never archived. `resume` is like `first`, "
            "but --recover restarts each queue after the store time of its last archived message.",
        ),
    ] = "first",
    group: remote.PullGroup = None,
    max_messages: Annotated[
        int, typer.Option(min=1, help="The most messages per run, or per round of --every.")
    ] = operation.DEFAULT_MAX_MESSAGES,
    recover: Annotated[
        bool,
        typer.Option(
            "--recover",
            help="Restart recreated or truncated queues at --from, forget brokers that are gone, and count corrupt "
            "messages as lost.",
        ),
    ] = False,
    every: Every = None,
    lasting: For = None,
    namespace: remote.Namespace = None,
    namespace_v2: remote.NamespaceV2 = None,
    tls: remote.Tls = False,
    tls_ca: remote.TlsCa = None,
    tls_server_name: remote.TlsServerName = None,
) -> dict[str, Any]:
    """Append the new messages of a running RocketMQ cluster's topics to the store."""
    schedule = schedule_of(every, lasting)
    rounds = archive_rounds(
        run,
        schedule,
        Endpoint(namesrv, namespace, namespace_v2, tls, tls_ca, tls_server_name),
        topic or (),
        all_topics=all_topics,
        from_=from_,
        group=group,
        max_messages=max_messages,
        recover=recover,
    )
    return run_job(run, rounds, schedule)


if __name__ == "__main__":
    main(archive)
