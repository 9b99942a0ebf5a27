"""Run the checks of a release on the current commit. They take about two hours.

A second run on the same commit skips the steps that have passed. Another commit starts from the first step.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[1]
MAKE = ("make", "--no-print-directory")
# A fix restarts the check, so the steps that CI does not run come early.
STEPS = {
    "static checks": (*MAKE, "lint", "types", "site"),
    "calendar soak": (*MAKE, "soak", "ARGS=--only calendar"),
    "fresh machine": (*MAKE, "test-fresh"),
    "both engines": (*MAKE, "test-install"),
    "gateway": (*MAKE, "test-gateway"),
    "shop with kills": (sys.executable, "benchmarks/shop.py", "--ways=service", "--loads=20x3", "--kills=3"),
    "critical tests": (*MAKE, "test-shard", "SHARD=critical"),
    "brief tests": (*MAKE, "test-shard", "SHARD=brief"),
    "short and core tests": (*MAKE, "test", "WITH=spark,core"),
}


@dataclass(frozen=True)
class Attempt:
    """One finished run of a step."""

    step: str
    exit_status: int
    seconds: int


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


def read_attempts(record: Path) -> list[Attempt]:
    return [Attempt(**each) for each in json.loads(record.read_text())] if record.exists() else []


def write_attempts(record: Path, attempts: Sequence[Attempt]) -> None:
    record.parent.mkdir(parents=True, exist_ok=True)
    staged = record.with_suffix(".tmp")
    staged.write_text(json.dumps([asdict(attempt) for attempt in attempts], indent=2))
    staged.replace(record)


def has_passed(step: str, attempts: Sequence[Attempt]) -> bool:
    return any(attempt.step == step and attempt.exit_status == 0 for attempt in attempts)


def describe(step: str, attempts: Sequence[Attempt]) -> str:
    """List every attempt of a step, so that a later pass does not hide a failure."""
    outcomes = [
        f"{'failed after' if attempt.exit_status else 'passed in'} {attempt.seconds} s"
        for attempt in attempts
        if attempt.step == step
    ]
    return f"{step}: {', then '.join(outcomes) or 'not run'}"


def check(project: Path, steps: Mapping[str, Sequence[str]]) -> bool:
    """Run the steps that have not passed on this commit, until one fails. Return whether all have passed."""
    commit = clean_commit(project)
    record = project / "build" / "release-check" / f"{commit}.json"
    attempts = read_attempts(record)
    for step, command in steps.items():
        if has_passed(step, attempts):
            continue
        print(f"=== {step}", flush=True)
        started = time.monotonic()
        exit_status = subprocess.run(command, cwd=project).returncode
        if clean_commit(project) != commit:
            sys.exit(f"error: HEAD has moved during the step {step!r}, so its result does not count.")
        attempts.append(Attempt(step, exit_status, round(time.monotonic() - started)))
        write_attempts(record, attempts)
        if exit_status:
            break
    is_complete = all(has_passed(step, attempts) for step in steps)
    print(f"=== The release check of {commit} has {'passed' if is_complete else 'failed'}")
    print(*(describe(step, attempts) for step in steps), sep="\n")
    return is_complete


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    try:
        sys.exit(0 if check(PROJECT, STEPS) else 1)
    except KeyboardInterrupt:
        sys.exit("Interrupted. Run `make release-check` again to repeat this step and continue.")
