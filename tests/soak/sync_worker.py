"""Run a command such as `commitlake sync --every`, with each round started by a line on stdin instead of by the timer.

    python -m tests.soak.sync_worker SCALE FILES ARGUMENT...

A line is a JSON object with the arguments of `Rounds.run`. The command ends when stdin does. For the limits on replaced
files, each byte counts as SCALE bytes. The log is compacted whenever it has FILES new files.
"""

import gc
import itertools
import json
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from py4j.finalizer import ThreadSafeFinalizer

from commitlake.jobs.launch import cli
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake.targets import cleanup, compaction, replaced, spacing
from commitlake.pipelines.workflows import housekeeping
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from tests.soak.crashes import around_commits, kill_worker
from tests.soak.worker import live_heap_mb

REPLY = "REPLY "


class Rounds:
    """Replaces `Schedule.repeat`. Only Python's clock is simulated, and it never runs behind the JVM's."""

    def __init__(self) -> None:
        self._time_ns, self._monotonic, self._offset_ns = time.time_ns, time.monotonic, 0
        self._until_kill = itertools.repeat(1)

    def time_ns(self) -> int:
        return self._time_ns() + self._offset_ns

    def time(self) -> float:
        return self.time_ns() / 1e9

    def monotonic(self) -> float:
        return self._monotonic() + self._offset_ns / 1e9

    def at_commit(self) -> None:
        if next(self._until_kill) <= 0:
            kill_worker()

    def repeat(self, run: Run, step: Callable[[], None], is_idle: Callable[[], bool]) -> None:
        self._run, self._step, self._is_idle = run, step, is_idle
        for line in sys.stdin:
            print(REPLY + json.dumps(self.run(**json.loads(line))), flush=True)

    def run(
        self,
        now_ms: int | None = None,
        kill_at: int | None = None,
        settles: bool = True,
        weighs: bool = False,
    ) -> dict[str, Any]:
        """Run a round.

        Args:
            now_ms: Advance the clock to this time first.
            kill_at: Die after this many more starts and ends of commits, in this round or a later one.
            settles: Wait for the steps that outlast the round.
            weighs: Measure the memory that garbage collection cannot free.
        """
        if now_ms is not None:
            self._offset_ns = max(self._offset_ns, now_ms * 1_000_000 - self._time_ns())
        if kill_at is not None:
            self._until_kill = itertools.count(kill_at, -1)
        began = time.monotonic()
        self._step()
        while settles and not self._is_idle():
            time.sleep(0.02)
        measured = {"seconds": round(time.monotonic() - began, 2)}
        if weighs:
            measured["heap_mb"] = live_heap_mb(self._run.spark)
            measured["python_objects"] = len(gc.get_objects())
            measured["jvm_references"] = len(ThreadSafeFinalizer.finalizers)
        return measured


def main(scale: int, files: int, arguments: list[str]) -> None:
    rounds, allowed_bytes = Rounds(), replaced.allowed_bytes
    replacements = [
        (Schedule, "repeat", rounds.repeat),
        (time, "time_ns", rounds.time_ns),
        (time, "time", rounds.time),
        *((each, "monotonic", rounds.monotonic) for each in (time, spacing)),
        *(
            (each, "allowed_bytes", lambda size: allowed_bytes(size * scale) // scale)
            for each in (cleanup, spacing)
        ),
        (replaced, "_RESERVE_BYTES", replaced._RESERVE_BYTES // scale),
        (compaction, "CHEAP_BYTES", compaction.CHEAP_BYTES // scale),
        (housekeeping, "APPENDS_PER_TARGET_COMPACTION", files),
    ]
    with ExitStack() as patches, around_commits(rounds.at_commit):
        for replacement in replacements:
            patches.enter_context(patch.object(*replacement))
        cli.run(arguments)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
