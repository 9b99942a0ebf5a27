"""Run a simulation to its end, restarting the worker after each planned kill."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.paths import PROJECT
from tests.soak.journal import DIRECTORY_VARIABLE, Journal


def simulate(journal: Journal) -> None:
    """Run the remaining steps. Raises RuntimeError if a job fails or the worker dies unexpectedly."""
    while True:
        earlier = len(journal.read("crashes"))
        if not (status := _run_worker(journal.directory)):
            return
        is_planned = any(crash["kind"] == "SIGKILL" for crash in journal.read("crashes")[earlier:])
        if status != -signal.SIGKILL or not is_planned:
            tail = (journal.directory / "worker.log").read_text()[-4_000:]
            raise RuntimeError(f"the simulation ended with status {status}:\n{tail}")


def _run_worker(directory: Path) -> int:
    variables = {
        DIRECTORY_VARIABLE: str(directory),
        "COMMITLAKE_SPARK_CONF": str(PROJECT / "spark-conf" / "ticks.conf"),
    }
    with (
        (directory / "worker.log").open("a") as log,
        subprocess.Popen(
            [sys.executable, "-m", "tests.soak.worker"],
            cwd=PROJECT,
            env=os.environ | variables,
            stdin=subprocess.PIPE,  # the worker kills itself when this closes
            stdout=log,
            stderr=subprocess.STDOUT,
            process_group=0,
        ) as worker,
    ):
        return worker.wait()
