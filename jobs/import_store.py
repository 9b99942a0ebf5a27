"""The `import_store` command."""

from typing import Annotated

import typer

from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.mirror import operation

From = Annotated[str, typer.Option("--from", metavar="DIR", help="The broker's storePathRootDir.")]
BrokerConf = Annotated[
    str | None, typer.Option("--broker-conf", metavar="FILE", help="The broker's broker.conf.")
]


@job
def import_store(run: Run, from_: From, broker_conf: BrokerConf = None) -> operation.ImportStoreResult:
    """Import a RocketMQ store directory. Later runs import only new records."""
    return operation.import_store(run, from_, broker_conf=broker_conf)


if __name__ == "__main__":
    main(import_store)
