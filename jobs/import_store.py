"""The `import_store` command."""

from typing import Annotated, Any

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.options import assigned
from commitlake.jobs.launch.repeating import For, run_job, schedule_of
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.import_store import operation
from commitlake.pipelines.workflows.repeating.importing import ImportRounds

From = Annotated[str, typer.Option("--from", metavar="DIR", help="The broker's storePathRootDir.")]
BrokerConf = Annotated[
    str | None, typer.Option("--broker-conf", metavar="FILE", help="The broker's broker.conf.")
]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="NAME=VALUE", help="A setting for a new store. Overrides --broker-conf."),
]
Follow = Annotated[
    bool,
    typer.Option(
        "--follow",
        help="Mirror a live broker: import, dispatch, report lag, and reject local appends until promote.",
    ),
]
Every = Annotated[
    float | None,
    typer.Option("--every", metavar="SECONDS", min=0.1, help="With --follow, repeat at this interval."),
]


@job
def import_store(
    run: Run,
    from_: From,
    broker_conf: BrokerConf = None,
    set_: Overrides = None,
    follow: Follow = False,
    every: Every = None,
    lasting: For = None,
) -> operation.ImportStoreResult | dict[str, Any]:
    """Import a RocketMQ store directory. Later runs import only new records."""
    schedule, settings = schedule_of(every, lasting), assigned(set_ or [], "--set")
    if every is None:
        return operation.import_store(run, from_, broker_conf=broker_conf, settings=settings, follow=follow)
    rounds = ImportRounds(run, schedule, from_, broker_conf=broker_conf, settings=settings, follow=follow)
    return run_job(run, rounds, schedule)


if __name__ == "__main__":
    main(import_store)
