"""The `publish` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch import remote_options as remote
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.repeating import Every, For, run_job, schedule_of
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.publish.spread import Spread
from commitlake.pipelines.brokers.remoting.access import Endpoint
from commitlake.pipelines.workflows.repeating.remote import publish_rounds


@job
def publish(
    run: Run,
    namesrv: remote.Namesrv,
    where: Annotated[
        str | None, typer.Option(metavar="SQL", help="Replay the rows of the view messages that match, once.")
    ] = None,
    group: Annotated[
        str | None, typer.Option(help="Relay --topic as this consumer group of the store.")
    ] = None,
    topic: Annotated[str | None, typer.Option(help="The topic to relay.")] = None,
    to_topic: Annotated[
        str | None, typer.Option(help="The cluster's topic. Default: each message's own or original topic.")
    ] = None,
    publish_id: Annotated[
        str | None,
        typer.Option(
            help="Idempotency key: a message is replayed once per id. Default: derived from the options."
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Count a replay's messages without sending.")
    ] = False,
    rate: Annotated[
        float | None, typer.Option(metavar="N", help="Send at most N messages per second.")
    ] = None,
    skip_rejected: Annotated[
        bool,
        typer.Option(
            "--skip-rejected", help="Report a rejected message and go on, instead of stopping its queue."
        ),
    ] = False,
    spread: Annotated[
        Spread | None,
        typer.Option(
            help="Keep in order, in one destination queue: each message group or original queue, also each key, or only "
            "each queue of the store. Default: as in earlier runs, or origin."
        ),
    ] = None,
    every: Every = None,
    lasting: For = None,
    namespace: remote.Namespace = None,
    namespace_v2: remote.NamespaceV2 = None,
    tls: remote.Tls = False,
    tls_ca: remote.TlsCa = None,
    tls_server_name: remote.TlsServerName = None,
) -> dict[str, Any]:
    """Send messages to a running RocketMQ cluster: replay a selection, or relay a topic."""
    schedule = schedule_of(every, lasting)
    rounds = publish_rounds(
        run,
        schedule,
        Endpoint(namesrv, namespace, namespace_v2, tls, tls_ca, tls_server_name),
        where=where,
        group=group,
        topic=topic,
        to_topic=to_topic,
        publish_id=publish_id,
        dry_run=dry_run,
        rate=rate,
        skip_rejected=skip_rejected,
        spread=spread,
    )
    return run_job(run, rounds, schedule)


if __name__ == "__main__":
    main(publish)
