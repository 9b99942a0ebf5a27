"""Start a Spark standalone cluster that listens only on loopback."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyspark

START_SECONDS = 120
LOOPBACK = "127.0.0.1"


@contextmanager
def standalone_cluster(
    workers: Sequence[Path], environment: Mapping[str, str], cores_per_worker: int = 1
) -> Iterator[str]:
    """Yield the URL of a new master, once its workers have registered.

    Args:
        workers: The directory in which each worker runs its executors. The logs are written next to them.
        environment: The variables of the master, the workers and their executors.
    """
    # The REST server has a fixed port, for which two clusters would compete.
    variables = {
        **environment,
        "SPARK_LOCAL_IP": LOOPBACK,
        "SPARK_MASTER_OPTS": "-Dspark.master.rest.enabled=false",
    }
    log = workers[0].with_name("master.log")
    with ExitStack() as daemons:
        daemons.enter_context(_daemon("master.Master", log, variables, "--port", 0))
        (master,) = _await_logged(log, r"Starting Spark master at (spark://\S+)")
        for directory in workers:
            arguments = ("--cores", cores_per_worker, "--memory", "2g", "--work-dir", directory, master)
            daemons.enter_context(
                _daemon("worker.Worker", directory.with_suffix(".log"), variables, *arguments)
            )
        _await_logged(log, "Registering worker", times=len(workers))
        yield master


@contextmanager
def _daemon(name: str, log: Path, environment: Mapping[str, str], *arguments: object) -> Iterator[None]:
    spark_class = Path(pyspark.__file__).parent / "bin" / "spark-class"
    command = [
        spark_class,
        f"org.apache.spark.deploy.{name}",
        "--host",
        LOOPBACK,
        "--webui-port",
        0,
        *arguments,
    ]
    with log.open("w") as output:
        process = subprocess.Popen(
            [*map(str, command)], env=environment, stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGTERM)
        process.wait(timeout=30)


def _await_logged(log: Path, pattern: str, times: int = 1) -> list[str]:
    """Wait until a log matches a pattern this many times, and return the matches."""
    deadline = time.monotonic() + START_SECONDS
    while len(found := re.findall(pattern, log.read_text())) < times:
        if time.monotonic() > deadline:
            raise TimeoutError(f"expected {pattern!r} in {log} within {START_SECONDS} s:\n{log.read_text()}")
        time.sleep(0.2)
    return found
