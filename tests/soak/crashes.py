"""Crash a job near a randomly chosen commit."""

import itertools
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from unittest.mock import patch

from commitlake.pipelines.lake.targets.target import TargetChange
from commitlake.pipelines.storage.store import commit
from tests.soak.journal import Journal
from tests.soak.schedule import JOB_COMMITS, Step


class JobAborted(BaseException):
    """Ends a job without reaching its `except Exception` handlers."""


def kill_worker() -> None:
    """SIGKILL the process group that this process leads, which includes its JVM."""
    os.killpg(os.getpid(), signal.SIGKILL)


@contextmanager
def crashing(journal: Journal, step: Step) -> Iterator[None]:
    """Apply the step's crash, if it has one. A job that ends before the chosen commit is unharmed.

    A SIGKILL follows the start or end of the commit by a random delay. An abort raises there and at every later commit,
    which leaves the tables as a kill would, without the cost of a new JVM.
    """
    if step.crash is None:
        yield
        return
    chance = journal.options.random(f"crash:{step.cycle}:{step.action}:{step.group}")
    remaining = itertools.count(chance.randrange(2 * JOB_COMMITS[step.action]), -1)
    killer = threading.Timer(chance.uniform(0, 0.5), kill_worker)

    def count_down() -> None:
        left = next(remaining)
        if left == 0:
            journal.append("crashes", cycle=step.cycle, action=step.action, kind=step.crash)
            if step.crash == "SIGKILL":
                killer.start()
        if left <= 0 and step.crash == "abort":
            raise JobAborted

    with around_commits(count_down), suppress(JobAborted):
        yield
    if killer.is_alive():
        killer.join()


@contextmanager
def around_commits(callback: Callable[[], None], *others: tuple[object, str]) -> Iterator[None]:
    """Invoke the callback before and after each commit of a plan or to a target, and each call of the `others`."""

    def observed(write: Callable[..., Any]) -> Callable[..., Any]:
        def observed_write(*arguments: Any, **options: Any) -> Any:
            callback()
            result = write(*arguments, **options)
            callback()
            return result

        return observed_write

    with ExitStack() as patches:
        for owner, name in ((commit, "_write"), (TargetChange, "commit"), *others):
            patches.enter_context(patch.object(owner, name, observed(getattr(owner, name))))
        yield
