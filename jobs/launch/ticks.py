"""Repeat a step at a fixed interval in one session, for `--every`."""

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput


def expect_interval(every: float | None, lasting: float | None) -> None:
    """Reject `--for` without `--every`."""
    if every is None and lasting is not None:
        raise BadInput(
            "--for limits how long the command keeps repeating, and needs --every SECONDS.", code="USAGE"
        )


def repeat(
    run: Run,
    every: float,
    lasting: float | None,
    step: Callable[[], None],
    is_idle: Callable[[], bool] = lambda: True,
) -> None:
    """Call `step` immediately and then every `every` seconds, for at most `lasting` seconds.

    SIGTERM stops the loop after the current step. Ctrl-C stops it cleanly between steps and interrupts a running step.

    Args:
        is_idle: Returns False while work of earlier steps continues on other threads, which Ctrl-C then interrupts.
    """
    began = time.monotonic()
    with _terminated() as ended:
        while True:
            step()
            # Rounds missed during a long step are skipped.
            since = time.monotonic() - began
            waited = every - since % every
            if lasting is not None and since + waited >= lasting:
                return
            try:
                if ended.wait(waited):
                    run.info("stopped by SIGTERM")
                    return
            except BaseException as failure:
                if not run.is_interruption(failure) or not is_idle():
                    raise
                run.interruptions = 0  # nothing was interrupted
                run.info("stopped by Ctrl-C")
                return


@contextmanager
def _terminated() -> Iterator[threading.Event]:
    """Yield an event that SIGTERM sets instead of terminating the process."""
    ended = threading.Event()
    if threading.current_thread() is not threading.main_thread():
        yield ended
        return
    before = signal.signal(signal.SIGTERM, lambda *_: ended.set())
    try:
        yield ended
    finally:
        signal.signal(signal.SIGTERM, before)
