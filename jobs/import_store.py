"""The `import_store` command."""

from dataclasses import replace
from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.options import assigned
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.ticks import expect_interval, repeat
from commitlake.pipelines.brokers.import_store import operation
from commitlake.pipelines.errors import BadInput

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
For = Annotated[
    float | None, typer.Option("--for", metavar="SECONDS", min=0, help="With --every, stop after this long.")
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
) -> operation.ImportStoreResult:
    """Import a RocketMQ store directory. Later runs import only new records."""
    expect_interval(every, lasting)
    if every is not None and not follow:
        raise BadInput("--every repeats the import of a live broker, and needs --follow.", code="USAGE")
    importer = operation.BrokerImport(
        run, from_, broker_conf=broker_conf, settings=assigned(set_ or [], "--set"), follow=follow
    )
    if every is None:
        return importer.run()
    total: operation.ImportStoreResult | None = None

    def import_round() -> None:
        nonlocal total
        result = importer.run()
        run.info(f"imported {result.messages:,} messages; lag {result.lag_bytes:,} bytes")
        if total is not None:
            result = replace(
                result, messages=total.messages + result.messages, segments=total.segments + result.segments
            )
        total = result

    repeat(run, every, lasting, import_round)
    assert total is not None
    return total


if __name__ == "__main__":
    main(import_store)
