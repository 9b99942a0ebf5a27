"""The `create_store` command."""

from pathlib import Path
from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.options import assigned
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.storage.provisioning import create


@job
def create_store(
    run: Run,
    broker_conf: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Read the settings from a RocketMQ broker.conf."),
    ] = None,
    set_: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="NAME=VALUE", help="A store setting. Overrides --broker-conf."),
    ] = None,
) -> create.CreateStoreResult:
    """Create an empty store."""
    return create.create_store(run, settings=assigned(set_ or [], "--set"), broker_conf=broker_conf)


if __name__ == "__main__":
    main(create_store)
