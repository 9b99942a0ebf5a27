"""Simulate unattended operation, then verify that no message was lost, duplicated or delivered early."""

import argparse
import json
import sys
import tempfile
from pathlib import Path

from tests.soak.supervisor import run_soak
from tests.soak.workload import SoakOptions


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    for name, meaning in (
        ("seed", "seed of the workload and the crashes"),
        ("days", "simulated days, at least 3"),
        ("groups", "consumer groups in addition to the daily one"),
        ("retention_days", "retention period, at least 1"),
        ("kills", "SIGKILLs, in addition to the jobs aborted at a commit"),
    ):
        parser.add_argument(
            f"--{name.replace('_', '-')}",
            type=int,
            default=getattr(SoakOptions, name),
            help=f"{meaning} (default: %(default)s)",
        )
    parser.add_argument(
        "--store", metavar="URI", help="location of a new store; its slave is created at URI-replica"
    )
    parser.add_argument(
        "--conf", metavar="NAME=VALUE", action="append", default=[], help="a Spark setting; repeatable"
    )
    parser.add_argument(
        "--directory", type=Path, help="new directory for inputs, logs and daily measurements"
    )
    arguments = vars(parser.parse_args())
    if arguments["days"] < 3 or arguments["retention_days"] < 1:
        parser.error("--days must be at least 3, and --retention-days at least 1")
    directory = (arguments.pop("directory") or Path(tempfile.mkdtemp(prefix="commitlake-soak-"))).absolute()
    arguments["store"] = arguments["store"] or str(directory / "store")
    arguments["conf"] = dict(setting.split("=", 1) for setting in arguments["conf"])
    print(f"Follow the progress in {directory / 'worker.log'}", file=sys.stderr)
    report = run_soak(SoakOptions(**arguments), directory)
    print(json.dumps(report, indent=2))
    return 1 if report["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
