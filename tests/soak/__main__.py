"""Run seven long seeded tests: live databases, all features combined, models, a calendar, two of sync, and the service.

The databases run records the change feeds of real MySQL and PostgreSQL servers, and replays them under every routing
(tests/databases). A recording that fails is saved in tests/data/databases, where the slow tests replay it.

The combined run is the test in tests/combined with --steps random operations. It is always on a local disk, cannot be
resumed, and stops at the first step after which the stores differ from the model.

The models run is a longer random history for the tests that compare delayed delivery and consumer groups with their models.

The calendar verifies that no message was lost, duplicated or delivered early.
A file of about 20 plain, delayed and transactional messages arrives on most simulated days. To save time the jobs do not
run daily, but in --cycles randomly spaced cycles: put_messages, run_cycle, consume with a failing listener, replicate and
maintain. Each month adds validate, report and a stand-in for Delta's cleanup of old files. The other groups each consume
once in the first third of the run; afterwards one returns per cycle. Jobs run one at a time, in one JVM with ticks.conf.

Random jobs crash and are retried. SIGKILLs fall in the first third, so that the last JVM lives long enough to reveal a
leak. Aborts at a commit occur throughout. In a full run, CPU time per cycle, heap and file count may grow by at most 30%
from the middle third to the last.

The sync run keeps a JSON topic and a Canal feed in a lake for 21 simulated days, with 3 days of retention and 6 kills.
The rounds run keeps them for --rounds real rounds in one process. Both are always on a local disk and cannot be resumed.

The service run is --rounds real cycles of `run_cycle --every` with an inbox, three consumer groups and 6 kills.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import fields
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from commitlake.jobs.launch.session import session
from tests.combined.run import run_steps
from tests.databases.soak import soak_databases
from tests.model.deployment import Deployment
from tests.model.generator import random_steps
from tests.paths import PROJECT
from tests.soak.journal import Journal
from tests.soak.report import build_report
from tests.soak.service_soak import soak_service
from tests.soak.supervisor import simulate
from tests.soak.sync_soak import SyncSoakOptions, soak_sync
from tests.soak.workload import SoakOptions

COMBINED_STEPS = 100
SYNC_PARTS = ("sync", "rounds")
MODEL_TESTS = (
    "tests/messaging/delay/test_lifecycle_agrees_with_the_model.py",
    "tests/messaging/consume/test_group_agrees_with_the_model.py",
    "tests/messaging/consume/test_lasting_agrees_with_the_model.py",
    "tests/messaging/consume/keys/test_keys_agree_with_the_model.py",
)
NUMBERS = {
    "seed": "seed of the workload and the crashes",
    "days": "simulated days",
    "cycles": "number of days on which the jobs run",
    "groups": "consumer groups in addition to the main one",
    "retention_days": "retention period",
    "kills": "maximum number of jobs to SIGKILL",
    "aborts": "maximum number of jobs to abort at a commit",
}


def main() -> int:
    os.environ.pop("JDK_JAVA_OPTIONS", None)  # the suite's, for short-lived JVMs
    parser = _parser()
    given = {name: value for name, value in vars(parser.parse_args()).items() if value is not None}
    if existing := given.get("resume") or given.get("check"):
        journal = Journal(existing.absolute())
        if len(given) > 1 or not journal.read("options"):
            parser.error("--resume and --check take the directory of an earlier run, and no other option")
        return _print(_calendar(journal) if "resume" in given else build_report(journal))
    only, steps = given.pop("only", None), given.pop("steps", COMBINED_STEPS)
    directory = Path(given.pop("directory", None) or tempfile.mkdtemp(prefix="commitlake-soak-")).absolute()
    given["conf"] = dict(setting.split("=", 1) for setting in given.get("conf", ()))
    of_sync = {each.name: given[each.name] for each in fields(SyncSoakOptions) if each.name in given}
    rounds = given.pop("rounds", SyncSoakOptions.rounds)
    if only in (*SYNC_PARTS, "service"):
        given["cycles"] = 1  # the calendar's, which does not run
    options = SoakOptions(**{"store": str(directory / "store")} | given)
    if (
        not 1 <= options.cycles <= options.days
        or min(options.groups, options.retention_days, steps, rounds) < 1
    ):
        parser.error(
            "--cycles must be from 1 to --days, and --groups, --retention-days, --steps and --rounds at least 1"
        )
    if any(
        (directory / name).exists()
        for name in ("options.jsonl", "combined", "databases", "service", *SYNC_PARTS)
    ):
        parser.error(f"{directory} holds an earlier run; use --resume or --check, or another directory")
    status = 0
    if only in (None, "databases"):
        status |= _print(_databases(directory / "databases", options))
    if only in (None, "combined"):
        status |= _print(_combined(directory / "combined", options, steps))
    if only in (None, "models"):
        status |= _print(_models(options.seed))
    if only in (None, "calendar"):
        status |= _print(_calendar(Journal.create(directory, options)))
    for part in SYNC_PARTS:
        if only in (None, part):
            print(
                f"The logs, measurements and stores of the {part} run are in {directory / part}",
                file=sys.stderr,
            )
            status |= _print(soak_sync(part, directory / part, SyncSoakOptions(**of_sync)))
    if only in (None, "service"):
        print(
            f"The log, measurements and store of the service run are in {directory / 'service'}",
            file=sys.stderr,
        )
        status |= _print(soak_service(directory / "service", SyncSoakOptions(**of_sync)))
    return status


def _calendar(journal: Journal) -> dict[str, Any]:
    print(f"Follow the progress in {journal.directory / 'worker.log'}", file=sys.stderr)
    simulate(journal)
    return build_report(journal)


def _session(options: SoakOptions) -> SparkSession:
    os.environ["COMMITLAKE_SPARK_CONF"] = str(PROJECT / "spark-conf" / "test.conf")
    return session("commitlake soak", **options.conf)


def _databases(directory: Path, options: SoakOptions) -> dict[str, Any]:
    print(f"The recordings, logs and stores of the databases run are in {directory}", file=sys.stderr)
    spark = _session(options)
    report = soak_databases(spark, directory, options.seed)
    spark.stop()
    return report


def _combined(directory: Path, options: SoakOptions, steps: int) -> dict[str, Any]:
    print(f"The stores of the combined run are in {directory}", file=sys.stderr)
    directory.mkdir(parents=True)
    spark, model, done = _session(options), Deployment(), []
    for checked in run_steps(spark, directory, model, random_steps(model, options.seed, steps)):
        print(checked, file=sys.stderr)
        done.append(checked)
        if checked.violations:
            break
    spark.stop()
    return {
        "seed": options.seed,
        "steps": Counter(each.step.name for each in done),
        "kills": sum(each.was_killed for each in done),
        "minutes": round(sum(each.seconds for each in done) / 60, 1),
        "violations": done[-1].violations,
    }


def _models(seed: int) -> dict[str, Any]:
    command = [sys.executable, "-m", "pytest", f"--model-seed={seed}", *MODEL_TESTS]
    status = subprocess.run(command, cwd=PROJECT, stdout=sys.stderr).returncode
    return {"seed": seed, "violations": [f"pytest exited with status {status}"] if status else []}


def _print(report: dict[str, Any]) -> int:
    """Print a report, and return its exit status."""
    print(json.dumps(report, indent=2), flush=True)
    return 1 if report["violations"] else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    for name, meaning in NUMBERS.items():
        add(
            f"--{name.replace('_', '-')}", type=int, help=f"{meaning} (default: {getattr(SoakOptions, name)})"
        )
    add("--steps", type=int, help=f"steps of the combined run (default: {COMBINED_STEPS})")
    add(
        "--rounds",
        type=int,
        help=f"length of the rounds and service runs (default: {SyncSoakOptions.rounds})",
    )
    add(
        "--only",
        choices=("calendar", "combined", "databases", "models", "service", *SYNC_PARTS),
        help="run one of the seven tests",
    )
    add("--store", metavar="URI", help="location of a new store; its slave is created at URI-replica")
    add("--conf", metavar="NAME=VALUE", action="append", help="a Spark setting; repeatable")
    add("--directory", type=Path, help="new directory for inputs, logs and measurements")
    add("--resume", type=Path, metavar="DIRECTORY", help="continue an interrupted or failed run")
    add("--check", type=Path, metavar="DIRECTORY", help="only check a run, finished or not; needs no Spark")
    return parser


if __name__ == "__main__":
    sys.exit(main())
