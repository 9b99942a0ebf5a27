"""Simulate unattended operation, then verify that no message was lost, duplicated or delivered early.

A file of about 20 plain, delayed and transactional messages arrives on most simulated days. To save time the jobs do not
run daily, but in --cycles randomly spaced cycles: put_messages, run_cycle, consume with a failing listener, replicate and
maintain. Each month adds validate, report and a stand-in for Delta's cleanup of old files. The other groups each consume
once in the first third of the run; afterwards one returns per cycle. Jobs run one at a time, in one JVM with ticks.conf.

Random jobs crash and are retried. SIGKILLs fall in the first third, so that the last JVM lives long enough to reveal a
leak. Aborts at a commit occur throughout. In a full run, CPU time per cycle, heap and file count may grow by at most 30%
from the middle third to the last.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path

from tests.soak.journal import Journal
from tests.soak.report import build_report
from tests.soak.supervisor import simulate
from tests.soak.workload import SoakOptions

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
    parser = _parser()
    given = {name: value for name, value in vars(parser.parse_args()).items() if value is not None}
    if existing := given.get("resume") or given.get("check"):
        journal = Journal(existing.absolute())
        if len(given) > 1 or not journal.read("options"):
            parser.error("--resume and --check take the directory of an earlier run, and no other option")
    else:
        directory = Path(
            given.pop("directory", None) or tempfile.mkdtemp(prefix="commitlake-soak-")
        ).absolute()
        given["conf"] = dict(setting.split("=", 1) for setting in given.get("conf", ()))
        options = SoakOptions(**{"store": str(directory / "store")} | given)
        if not 1 <= options.cycles <= options.days or min(options.groups, options.retention_days) < 1:
            parser.error("--cycles must be from 1 to --days, and --groups and --retention-days at least 1")
        try:
            journal = Journal.create(directory, options)
        except FileExistsError:
            parser.error(f"{directory} holds an earlier run; use --resume or --check")
    if "check" not in given:
        print(f"Follow the progress in {journal.directory / 'worker.log'}", file=sys.stderr)
        simulate(journal)
    report = build_report(journal)
    print(json.dumps(report, indent=2))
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
    add("--store", metavar="URI", help="location of a new store; its slave is created at URI-replica")
    add("--conf", metavar="NAME=VALUE", action="append", help="a Spark setting; repeatable")
    add("--directory", type=Path, help="new directory for inputs, logs and measurements")
    add("--resume", type=Path, metavar="DIRECTORY", help="continue an interrupted or failed run")
    add("--check", type=Path, metavar="DIRECTORY", help="only check a run, finished or not; needs no Spark")
    return parser


if __name__ == "__main__":
    sys.exit(main())
