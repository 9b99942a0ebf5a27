"""Give `sync` and Apache Paimon on Flink the same messages, check their tables, and compare what each run costs.

    python benchmarks/paimon.py [--cases canal,json,steady,snapshot] [--sides sync,paimon] [--size 1000000]

canal     a backlog of one-row Canal messages for five tables, in one queue
json      a backlog of 200-byte orders, in four queues
steady    200 random updates per second of one loaded table, with `--every 10 --deletion-vectors`
snapshot  a MySQL table of twice `--size` rows

Paimon runs `kafka_sync_database` for canal and steady, Flink SQL with declared types for json, and `mysql_sync_database`
for snapshot. Both JVMs have the parallel collector and a 4 GB heap. Flink has one task slot and one bucket per core, and
checkpoints every ten seconds and at the end of a backlog. Its other tuning is the default.

A run counts only if its tables have the expected row count and checksum. CPU time and peak resident memory cover all
processes of a side, but not its broker or MySQL. steady measures two minutes of updates after 15 minutes of warm-up, and
an update's delay lasts from the broker's acknowledgement to the table's commit.

RocketMQ, Kafka and MySQL run on loopback, and are installed on first use. With the defaults, it takes over an hour on two
cores. To run a part:

    python benchmarks/wheel.py
    PYTHONPATH=build/installed python benchmarks/paimon.py --cases canal,json --heap 2g --sync-arguments=--omit-bodies
"""

import argparse
import shlex
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from benchmarks.peer.backlogs import Backlog, canal_backlog, json_backlog, snapshot
from benchmarks.peer.orders import checksum
from benchmarks.peer.paimon_side import PaimonSide
from benchmarks.peer.side import Side
from benchmarks.peer.steady import ROWS_PER_MESSAGE, Steady
from benchmarks.peer.sync_side import INSTALLATION, SyncSide
from benchmarks.peer.usage import Figures

CASES, SIDES = ("canal", "json", "steady", "snapshot"), ("sync", "paimon")


def measure(name: str, case: Backlog | Steady, side: Side, work: Path) -> Figures:
    """Run a case on one side, and print its figures if its tables are right."""
    with tempfile.TemporaryDirectory(dir=work) as own:
        figures = case.run(side, Path(own))
        found = checksum(side.rows(Path(own)))
    if found != case.expected:
        raise SystemExit(f"{name}, {side.name}: the tables have {found}; expected {case.expected}")
    listed = ", ".join(
        f"{what} {value:,.{0 if unit == 'files' else 1}f} {unit}" for (what, unit), value in figures.items()
    )
    print(f"{name}, {side.name}: {listed}; {found.rows:,} rows match", flush=True)
    return figures


def compare(name: str, own: Figures, peer: Figures) -> None:
    """Print the ratios of a pair, and record its figures."""
    ratios = (
        f"{what} ({unit}) {own[what, unit] / value:.2f} ×"
        for (what, unit), value in peer.items()
        if value > 0
    )
    print(f"{name}, sync ÷ Paimon: {', '.join(ratios)}", flush=True)
    for (what, unit), value in own.items():
        keep(f"sync beside Paimon: {name}, {what} ({unit})", value, unit, Paimon=peer[what, unit])


def some_of(known: Sequence[str]) -> Callable[[str], list[str]]:
    """Return a parser of names that are separated by commas."""

    def parse(text: str) -> list[str]:
        if unknown := {*text.split(",")} - {*known}:
            raise argparse.ArgumentTypeError(f"expected some of {','.join(known)}, found {min(unknown)!r}")
        return [*dict.fromkeys(text.split(","))]

    return parse


def parse_options() -> argparse.Namespace:
    arguments = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = arguments.add_argument
    add("--cases", type=some_of(CASES), default=CASES, help="the cases to run, in this order")
    add("--sides", type=some_of(SIDES), default=SIDES, help="sync, paimon or both")
    add("--size", type=int, default=1_000_000, help=f"messages or rows; a multiple of {ROWS_PER_MESSAGE}")
    add("--warm-up", type=int, default=900, help="seconds of updates before `steady` measures")
    add("--seconds", type=int, default=120, help="seconds of updates that `steady` measures")
    add("--heap", help="the heap of `sync`, such as 2g; Paimon's stays at 4g")
    add(
        "--sync-arguments",
        type=shlex.split,
        default=[],
        help="more arguments, as in --sync-arguments='--flag value'",
    )
    options = arguments.parse_args()
    if options.size <= 0 or options.size % ROWS_PER_MESSAGE:
        arguments.error(f"--size must be a positive multiple of {ROWS_PER_MESSAGE}")
    if options.seconds <= 0 or options.warm_up < 0:
        arguments.error("--seconds must be positive, and --warm-up must not be negative")
    return options


def prepare(
    name: str, sides: Sequence[Side], options: argparse.Namespace, stack: ExitStack, work: Path
) -> Backlog | Steady:
    """Give all sides the data of a case. A server that the case needs runs until `stack` is closed."""
    if name == "steady":
        return Steady(sides, options.size, options.warm_up, options.seconds)
    if name == "snapshot":
        return snapshot(sides, 2 * options.size, stack, work / "mysql")
    return (canal_backlog if name == "canal" else json_backlog)(sides, options.size)


def main() -> None:
    options = parse_options()
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as directory, ExitStack() as brokers:
        work = Path(directory)
        sides: list[Side] = []
        if "sync" in options.sides:
            print(f"measuring the commitlake in {INSTALLATION}", flush=True)
            sides.append(SyncSide(brokers, work / "rocketmq", options.heap, options.sync_arguments))
        if "paimon" in options.sides:
            sides.append(PaimonSide(brokers, work / "kafka"))
        for name in options.cases:
            with ExitStack() as servers:
                case = prepare(name, sides, options, servers, work)
                figures = [measure(name, case, side, work) for side in sides]
            if len(figures) == len(SIDES):
                compare(name, *figures)


if __name__ == "__main__":
    main()
