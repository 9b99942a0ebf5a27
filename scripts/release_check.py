"""Run every test and the other checks of a release on the current commit.

A second run resumes. After a fix, it repeats the static checks, the failed tests and the tests of the changed code.
A new version number, or a commit that does not descend from the last one checked, starts from the first step.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from itertools import takewhile
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[1]
MAKE = ("make", "--no-print-directory")
# The number of steps for the slow and nightly tests. By tests/shard_seconds.json, each takes about 20 minutes.
SHARDS = 15
CHANGES = "changes since"


@dataclass(frozen=True)
class Step:
    """A command of the check.

    Attributes:
        runs_tests: The command takes PYTEST_ARGS, through which it leaves out the tests that have passed.
        is_per_commit: A pass on an earlier commit does not count, because the step is cheap.
        since: The step repeats the tests that have not passed on a later commit than this one.
    """

    name: str
    command: tuple[str, ...]
    runs_tests: bool = True
    is_per_commit: bool = False
    since: str | None = None


@dataclass(frozen=True)
class Attempt:
    """One finished run of a step, with the ids of the tests that passed in it."""

    step: str
    commit: str
    exit_status: int
    seconds: int
    tests: list[str] = field(default_factory=list)


STEPS = (
    Step("static checks", (*MAKE, "lint", "types", "site"), runs_tests=False, is_per_commit=True),
    Step("default tests", (*MAKE, "test")),
    Step("spark tests", (*MAKE, "test-shard", "SHARD=spark")),
    Step("core tests", (*MAKE, "test-shard", "SHARD=core")),
    # A fix can move tests between shards. Each step therefore takes its share of the tests that are left, and the last all.
    *(
        Step(f"slow tests {done + 1} of {SHARDS}", (*MAKE, "test-shard", f"SHARD=1/{SHARDS - done}"))
        for done in range(SHARDS)
    ),
    Step("benchmark tests", (*MAKE, "test-benchmarks")),
    Step("soak in MinIO", (*MAKE, "soak-s3")),
    # `make test-changed` repeats none of these four, so they come after the steps that lead to most fixes.
    Step("both engines", (*MAKE, "test-install")),
    Step("calendar soak", (*MAKE, "soak", "ARGS=--only calendar"), runs_tests=False),
    Step(
        "shop with kills",
        (sys.executable, "benchmarks/shop.py", "--ways=service", "--loads=20x3", "--kills=3"),
        runs_tests=False,
    ),
    Step("fresh machine", (*MAKE, "test-fresh"), runs_tests=False),
    # Usually none. A fix may have added a test to a set whose step had passed.
    Step("remaining tests", (*MAKE, "test-everything"), is_per_commit=True),
)


def plan_steps(steps: Sequence[Step], attempts: Sequence[Attempt], commit: str) -> list[Step]:
    """Return the steps that must still pass on `commit`, in order.

    Each earlier commit on which tests passed adds a step for the changes since then. Those steps follow the failed one,
    which shows soonest whether a fix works.
    """
    passed = [attempt for attempt in attempts if attempt.exit_status == 0]

    def is_pending(step: Step) -> bool:
        commits = {attempt.commit for attempt in passed if attempt.step == step.name}
        return commit not in commits if step.is_per_commit else not commits

    # A step for changes vouches for the earlier tests on its commit, even if it selected none.
    tested = (each for each in attempts if each.tests or (each.step.startswith(CHANGES) and each in passed))
    changes = [
        Step(f"{CHANGES} {since[:10]}", (*MAKE, "test-changed", f"SINCE={since}"), since=since)
        for since in dict.fromkeys(each.commit for each in tested if each.commit != commit)
    ]
    attempted = {attempt.step for attempt in attempts}
    begun = next((index for index, step in enumerate(steps) if step.name not in attempted), len(steps))
    return list(filter(is_pending, [*steps[:begun], *changes, *steps[begun:]]))


def tests_to_skip(step: Step, attempts: Sequence[Attempt]) -> set[str]:
    """Return the tests whose pass counts for a step. Each later commit has its own step for the changes since then."""
    counted = takewhile(lambda attempt: attempt.commit != step.since, reversed(attempts))
    return {test for attempt in counted for test in attempt.tests}


def summarize(attempts: Sequence[Attempt], pending: Sequence[Step]) -> list[str]:
    """List every attempt of each step, so that a later pass does not hide a failure."""
    outcomes: dict[str, list[str]] = {}
    for each in attempts:
        outcome = "failed after" if each.exit_status else "passed in"
        outcomes.setdefault(each.step, []).append(f"{outcome} {each.seconds} s on {each.commit[:10]}")
    for step in pending:
        outcomes.setdefault(step.name, ["not run"])
    return [f"{name}: {', then '.join(each)}" for name, each in outcomes.items()]


def git(project: Path, *arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=project, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"error: The release check needs a git clone, but git failed: {done.stderr.strip()}")
    return done.stdout.rstrip()


def clean_commit(project: Path) -> str:
    """Return the checked-out commit, or exit if the working tree differs from it."""
    if changes := git(project, "status", "--porcelain", "--untracked-files=normal"):
        sys.exit(f"error: The release check tests a commit. Commit or remove these changes:\n{changes}")
    return git(project, "rev-parse", "HEAD")


def read_attempts(record: Path, history: Sequence[str]) -> list[Attempt]:
    """Return the recorded attempts, or none if one of them was on a commit outside `history`."""
    attempts = [Attempt(**each) for each in json.loads(record.read_text())] if record.exists() else []
    return attempts if all(attempt.commit in history for attempt in attempts) else []


def write_attempts(record: Path, attempts: Sequence[Attempt]) -> None:
    record.parent.mkdir(parents=True, exist_ok=True)
    staged = record.with_suffix(".tmp")
    staged.write_text(json.dumps([asdict(attempt) for attempt in attempts], indent=2))
    staged.replace(record)


def run_step(project: Path, step: Step, commit: str, skipped: set[str]) -> Attempt:
    print(f"=== {step.name}", flush=True)
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="commitlake-release-") as directory:
        skip, passed = Path(directory, "skip.json"), Path(directory, "passed.json")
        skip.write_text(json.dumps(sorted(skipped)))
        arguments = [f"PYTEST_ARGS=-p tests.resume --resume-in='{directory}'"] if step.runs_tests else []
        exit_status = subprocess.run([*step.command, *arguments], cwd=project).returncode
        tests = json.loads(passed.read_text()) if passed.exists() else []
    if clean_commit(project) != commit:
        sys.exit(f"error: HEAD has moved during the step {step.name!r}, so its result does not count.")
    return Attempt(step.name, commit, exit_status, round(time.monotonic() - started), tests)


def check(project: Path, steps: Sequence[Step]) -> bool:
    """Run the pending steps until one fails. Return whether all have passed."""
    commit = clean_commit(project)
    version = tomllib.loads((project / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    record = project / "build" / "release-check" / f"{version}.json"
    attempts = read_attempts(record, git(project, "rev-list", "HEAD").split())
    for step in plan_steps(steps, attempts, commit):
        attempts.append(run_step(project, step, commit, tests_to_skip(step, attempts)))
        write_attempts(record, attempts)
        if attempts[-1].exit_status:
            break
    pending = plan_steps(steps, attempts, commit)
    print(f"=== The release check of {commit} has {'failed' if pending else 'passed'}")
    print(*summarize(attempts, pending), sep="\n")
    return not pending


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    try:
        sys.exit(0 if check(PROJECT, STEPS) else 1)
    except KeyboardInterrupt:
        sys.exit("Interrupted. Run `make release-check` again to repeat this step and continue.")
