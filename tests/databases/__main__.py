"""Record change feeds from live databases, print recordings, and replay them without servers."""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path

from tests.databases.delivery import cut_into_rounds, stored_order
from tests.databases.doubts import unprovable_tables
from tests.databases.recording import DIRECTORY, Recording, recorded_names
from tests.paths import PROJECT

CASE = "NAME[:ROUTING[:SEED]], such as swap.canal:topics:1; NAME can also be a file"


def _parse(case):
    name, routing, seed = (*case.split(":"), "", "")[:3]
    return Recording.load(name), routing or "topics", int(seed or 1)


def list_recordings(_):
    for name in recorded_names():
        print(name, *(f"{routing}({len(sent)})" for routing, sent in Recording.load(name).routings.items()))


def show(options):
    recording, routing, seed = _parse(options.case)
    if options.steps:
        print(*recording.steps, sep="\n")
        return
    rounds = [recording.routings[routing]]
    if options.rounds:
        rounds = cut_into_rounds(stored_order(rounds[0], seed), seed, options.rounds)
    for number, messages in enumerate(rounds, 1):
        print(f"-- round {number}", *(each.describe() for each in messages), sep="\n")
    for table, reason in unprovable_tables(recording, routing).items():
        print(f"-- {table} is unprovable: {reason}")


def _session():
    from commitlake.jobs.launch.session import session

    os.environ["COMMITLAKE_SPARK_CONF"] = str(PROJECT / "spark-conf" / "test.conf")
    os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    return session("commitlake databases")


def replay_cases(options):
    from tests.databases.replay import replay

    spark, failed = _session(), []
    for case in options.cases:
        directory, started = Path(tempfile.mkdtemp(prefix="commitlake-replay-")), time.monotonic()
        outcome = replay(
            spark, directory, *_parse(case), options.rounds, options.rebuild, has_outage=options.outage
        )
        print(f"== {case}: {time.monotonic() - started:.0f} s, in {directory}")
        for stage, verdicts in outcome.verdicts.items():
            same = stage != "rounds" and verdicts == outcome.verdicts["rounds"]
            print(f"-- after the {stage}", *(["the same"] if same else verdicts), sep="\n")
        print(*outcome.errors, sep="\n", flush=True)
        failed += [case] * bool(outcome.violations)
    print("Failed:", " ".join(failed) or "none")
    return bool(failed)


def record(options):
    from tests.databases.live import Servers
    from tests.databases.scenarios import scenario_named

    with Servers(Path(tempfile.mkdtemp(prefix="commitlake-databases-"))) as servers:
        for name in options.names:
            for recording in servers.record(name, scenario_named(name)):
                print(recording.save(options.to), flush=True)


def verify(options):
    from tests.databases.soak import verify_live

    directory = Path(tempfile.mkdtemp(prefix="commitlake-verify-"))
    violations = verify_live(_session(), directory, options.seed)
    print(*violations or ["No violations."], f"The lake is in {directory}.", sep="\n")
    return bool(violations)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.databases", description=__doc__)
    commands = parser.add_subparsers(required=True)

    def command(name, run, meaning):
        (own := commands.add_parser(name, help=meaning)).set_defaults(run=run)
        return own.add_argument

    command("list", list_recordings, "list the recordings with their routings")
    add = command("show", show, "print a recording's messages, as they were sent")
    add("case", help=CASE)
    add("--rounds", type=int, help="print them as a replay with this many rounds stores them")
    add("--steps", action="store_true", help="print the SQL of the run instead")
    add = command("replay", replay_cases, "replay recordings, and print a verdict per table")
    add("cases", nargs="+", help=CASE)
    add("--rounds", type=int, default=5, help="rounds of sync (default: 5)")
    add("--outage", action="store_true", help="stop a broker for two rounds, as the tests do for odd seeds")
    add("--no-rebuild", dest="rebuild", action="store_false", help="skip the rebuild at the end")
    add = command("record", record, "run scenarios live")
    add("names", nargs="+", help="a probe, or mysql-SEED or postgres-SEED")
    add("--to", type=Path, default=DIRECTORY, help="directory for the recordings")
    add = command("verify", verify, "run a seed live on MySQL, and verify Canal's tables")
    add("seed", type=int)
    options = parser.parse_args()
    return options.run(options)


if __name__ == "__main__":
    sys.exit(main())
