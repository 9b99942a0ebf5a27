"""Run a simulation, restarting its worker after each kill, and check the outcome."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from tests.soak.checker import Evidence, levels_off, read_lines, thirds, violations
from tests.soak.workload import DAILY_GROUP, SoakOptions, groups_of_day, messages_of_day

# Shorter runs are still warming up, so their growth is reported but not judged.
MIN_DAYS_TO_LEVEL_OFF = 45
DAILY_CYCLE = ("put", "cycle", f"consume {DAILY_GROUP}", "maintain")


def run_soak(options: SoakOptions, directory: Path) -> dict[str, Any]:
    """Simulate and return the report. The run passed if the report's `violations` is empty."""
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "options.json").open("x") as file:
        json.dump(asdict(options), file)
    for _ in range(options.kills + 1):
        if (status := _run_worker(directory)) != -signal.SIGKILL:
            break
    if status:
        tail = (directory / "worker.log").read_text()[-4_000:]
        raise RuntimeError(f"the simulation ended with status {status}:\n{tail}")
    return _report(options, directory)


def _run_worker(directory: Path) -> int:
    with (directory / "worker.log").open("a") as log:
        worker = subprocess.Popen(
            [sys.executable, "-m", "tests.soak.worker"],
            cwd=Path(__file__).parents[2],
            env={**os.environ, "SOAK_DIRECTORY": str(directory)},
            stdout=log,
            stderr=subprocess.STDOUT,
            process_group=0,
        )
    try:
        return worker.wait()
    except BaseException:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        raise


def _report(options: SoakOptions, directory: Path) -> dict[str, Any]:
    days = range(options.days)
    steps, crashes = read_lines(directory / "steps.jsonl"), read_lines(directory / "crashes.jsonl")
    planned = [message for day in days for message in messages_of_day(options, day)]
    evidence = Evidence(
        daily_logs=[read_lines(directory / f"log-{day}.jsonl") for day in days],
        final_log=read_lines(directory / "log-final.jsonl"),
        replica_log=read_lines(directory / "log-replica.jsonl"),
        calls=read_lines(directory / "calls.jsonl"),
        consumers=[groups_of_day(options, day) for day in days],
        crashed_groups=frozenset(crash["step"].removeprefix("consume ") for crash in crashes),
    )
    measured = [step["result"] for step in steps if step["step"] == "measure"]
    series = {
        "cycle_seconds": [
            sum(step["seconds"] for step in steps if step["day"] == day and step["step"] in DAILY_CYCLE)
            for day in days
        ],
        "heap_mb": [values["heap_mb"] for values in measured],
        "files": [values["files"] for values in measured],
    }
    found = violations(planned, evidence)
    if options.days >= MIN_DAYS_TO_LEVEL_OFF:
        found += [
            f"growth: {name} does not level off" for name, values in series.items() if not levels_off(values)
        ]
    return {
        "seed": options.seed,
        "days": options.days,
        "messages": len(planned),
        "groups": len({call["group"] for call in evidence.calls}),
        "listener_calls": len(evidence.calls),
        "records_expired": len(evidence.history) - len(evidence.final_log),
        "crashes": Counter(crash["kind"] for crash in crashes),
        "median_by_third": {
            name: [round(value, 1) for value in thirds(values)] for name, values in series.items()
        },
        "violations": found,
    }
