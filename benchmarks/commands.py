"""Time whole commands as new processes, against a plain Spark session.

    .venv/bin/python benchmarks/commands.py [--rounds 5] [--only sql,deliver] [--optimizing] [--checkout]

Each command is a process of its own, on the store that a broker's directory of half a megabyte became. `--optimizing` leaves
Java's second compiler on, which small commands start without: the difference is what that saves. `--checkout` alternates
between the commitlake on the PYTHONPATH, where bench.py puts the installed wheel, and the checkout.

`run_cycle` is an idle cycle that really runs, and is the baseline of `skipped`, which repeats it without a JVM. `submit` is
a cycle that puts 1,000 messages under `commitlake submit`.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from benchmarks.figures import keep  # noqa: E402
from benchmarks.peer.usage import TreeSampler  # noqa: E402
from benchmarks.wheel import python_path  # noqa: E402

COMMITLAKE = [sys.executable, "-c", "from commitlake.__main__ import main; main()"]
# What a command cannot do without: a session, and one Delta table read.
PLAIN = """
from commitlake.jobs.launch.session import session
print(session("plain", {small}, {small}).read.format("delta").load({table!r}).count())
"""
# The commands that --checkout also runs from the checkout.
COMPARED = ("query", "send")
OPTIMIZING = "import commitlake.jobs.launch.size_of_work as work; work.is_small = work.is_moderate = lambda *_: False; "


class Done(NamedTuple):
    seconds: float
    cpu_seconds: float
    output: str

    def result(self) -> dict[str, Any]:
        return json.loads(self.output.splitlines()[-1])


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--rounds", type=int, default=5)
    options.add_argument("--only", default="", help="names of some commands, separated by commas")
    options.add_argument("--optimizing", action="store_true")
    options.add_argument("--checkout", action="store_true")
    asked = options.parse_args()
    with tempfile.TemporaryDirectory() as work:
        measure(Path(work), asked.rounds, {*asked.only.split(",")} - {""}, asked.optimizing, asked.checkout)


def measure(work: Path, rounds: int, only: set[str], is_optimizing: bool, with_checkout: bool) -> None:
    shutil.unpack_archive(PROJECT / "tests" / "data" / "store-a.tar.gz", work / "broker")
    store, messages = str(work / "store"), PROJECT / "tests" / "data" / "messages.jsonl"
    run(["import_store", "--store", store, "--from", str(work / "broker" / "store")])
    run(["run_cycle", "--store", store, "--input", str(messages), "--batch-id", "first", "--until-quiet"])
    new_store = iter(str(work / f"new-{number}") for number in range(1_000))
    batch = iter(f"batch-{number}" for number in range(1_000))
    thousand = work / "thousand.jsonl"
    thousand.write_text(messages.read_text() * 100)

    def idle_cycle(is_skipped: bool) -> Done:
        if not is_skipped:
            shutil.rmtree(f"{store}/_idle", ignore_errors=True)
        done = run(["run_cycle", "--store", store], is_optimizing)
        assert done.result().get("unchanged", False) == is_skipped, done.output
        return done

    def put_cycle(source: Path, count: int, *command: str) -> Done:
        options = ["--store", store, "--input", str(source), "--batch-id", next(batch)]
        done = run([*command, *options], is_optimizing)
        assert done.result()["put_messages"]["appended"] == count, done.output
        return done

    commands: dict[str, Callable[[], Done]] = {
        "plain": lambda: plain(f"{store}/commitlog", is_optimizing),
        "sql": lambda: run(["sql", "--store", store, "SELECT count(*) FROM messages"], is_optimizing),
        "query": lambda: run(
            ["query", "by-key", "--store", store, "--topic", "OrderTopic", "--key", "order-1"], is_optimizing
        ),
        "deliver": lambda: run(["deliver", "--store", store], is_optimizing),
        "run_cycle": lambda: idle_cycle(is_skipped=False),
        "skipped": lambda: idle_cycle(is_skipped=True),
        "send": lambda: run(["send", "--store", store, "--topic", "OrderTopic", "paid"], is_optimizing),
        "ten messages": lambda: put_cycle(messages, 10, "run_cycle", "--until-quiet"),
        "submit": lambda: put_cycle(thousand, 1_000, "submit", "run_cycle"),
        "create_store": lambda: run(["create_store", "--store", next(new_store)], is_optimizing),
        "import_store": lambda: run(
            ["import_store", "--store", next(new_store), "--from", str(work / "broker" / "store")],
            is_optimizing,
        ),
        "report": lambda: run(["report", "--store", store, "--out", str(work / "page.html")], is_optimizing),
        "validate": lambda: run(["validate", "--store", store], is_optimizing),
        "demo": lambda: expect_done([*COMMITLAKE, "demo", "--dir", next(new_store)]),
    }
    if "skipped" in only:
        only = only | {"run_cycle"}  # which leaves the note
    names = [name for name in commands if not only or name in only]
    installed: dict[str, list[Done]] = {name: [] for name in names}
    checkout: dict[str, list[float]] = {name: [] for name in names if with_checkout and name in COMPARED}
    for _ in range(rounds):  # interleaved, because the machine's speed drifts
        for name in names:
            installed[name].append(commands[name]())
            if name in checkout:
                with mock.patch.dict(os.environ, PYTHONPATH=str(PROJECT / "src")):
                    checkout[name].append(commands[name]().seconds)
    cpu = {name: statistics.median(done.cpu_seconds for done in installed[name]) for name in names}
    for name in names:
        taken, cpu_beside = [done.seconds for done in installed[name]], {}
        median, beside = statistics.median(taken), {"least": min(taken), "most": max(taken)}
        if name in checkout:
            beside["checkout"] = statistics.median(checkout[name])
        baseline = "run_cycle" if name == "skipped" else "plain"
        if name != baseline and baseline in installed:
            beside[baseline] = statistics.median(done.seconds for done in installed[baseline])
            cpu_beside[baseline] = cpu[baseline]
        others = "".join(f"   {what} {seconds:6.2f} s" for what, seconds in beside.items())
        print(f"{name:<14} median {median:6.2f} s   CPU {cpu[name]:6.2f} s{others}", flush=True)
        keep(f"whole command: {name}", median, "s", **beside)
        keep(f"whole command: {name}, CPU time", cpu[name], "CPU s", **cpu_beside)


def run(arguments: list[str], is_optimizing: bool = False) -> Done:
    program = list(COMMITLAKE)
    if is_optimizing:
        program[2] = OPTIMIZING + program[2]
    return expect_done([*program, *arguments, "--quiet"])


def plain(table: str, is_optimizing: bool) -> Done:
    return expect_done([sys.executable, "-c", PLAIN.format(small=not is_optimizing, table=table)])


def expect_done(command: list[str]) -> Done:
    """Run a process to completion. Raises SystemExit with its output if it fails."""
    variables, pipe = {**os.environ, "PYTHONPATH": python_path()}, subprocess.PIPE
    began, before = time.monotonic(), sum(os.times()[2:4])
    with subprocess.Popen(
        command, cwd=PROJECT, env=variables, stdout=pipe, stderr=pipe, text=True
    ) as process:
        tree = TreeSampler(process.pid)
        output, errors = process.communicate()
    seconds, reaped = time.monotonic() - began, sum(os.times()[2:4]) - before
    tree.stop()
    if process.returncode:
        raise SystemExit(f"{' '.join(command)}: exit status {process.returncode}\n{errors}")
    # Sampling misses the end of a short process, and the kernel's count misses a JVM that nobody waits for.
    return Done(seconds, max(tree.cpu_seconds(), reaped), output)


if __name__ == "__main__":
    main()
