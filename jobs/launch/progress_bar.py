"""Terminal progress bar with throughput and Spark task counts."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from pyspark import StatusTracker
from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    SpinnerColumn,
    Task,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.text import Text

# Bars that are drawn at once overwrite each other, so only the first is shown.
_drawing = threading.Lock()


@contextmanager
def progress_bar(
    what: str, total: int | None, unit: str, tracker: Callable[[], StatusTracker], is_shown: bool
) -> Iterator[Callable[[int], None]]:
    """Show a bar for `total` units if stderr is a terminal. Yields a callback that takes newly completed units."""
    is_drawn = is_shown and sys.stderr.isatty() and _drawing.acquire(blocking=False)
    bar = Progress(
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn(unit),
        Speed(unit),
        Tasks(tracker),
        TimeElapsedColumn(),
        TextColumn("left:"),
        TimeRemainingColumn(),
        console=Console(stderr=True),
        disable=not is_drawn,
        transient=True,
    )
    try:
        with bar:
            task = bar.add_task(what, total=total)
            yield lambda done: bar.advance(task, done)
    finally:
        if is_drawn:
            _drawing.release()


class Speed(ProgressColumn):
    """A progress bar column that shows the throughput per second."""

    def __init__(self, unit: str) -> None:
        super().__init__()
        self.unit = unit

    def render(self, task: Task) -> Text:
        speed = task.finished_speed or task.speed
        return Text("" if speed is None else f"{speed:,.0f} {self.unit}/s")


class Tasks(ProgressColumn):
    """A progress bar column that counts completed Spark tasks, since the bar advances only when a write commits."""

    max_refresh = 0.5  # seconds

    def __init__(self, tracker: Callable[[], StatusTracker]) -> None:
        super().__init__()
        self.tracker = tracker

    def render(self, task: Task) -> Text:
        try:
            tracker = self.tracker()
            stages = [tracker.getStageInfo(stage) for stage in tracker.getActiveStageIds()]
        except Exception:  # the session is starting or stopping; the bar must not fail the job
            return Text("")
        running = [stage for stage in stages if stage is not None]
        done, tasks = (
            sum(stage.numCompletedTasks for stage in running),
            sum(stage.numTasks for stage in running),
        )
        return Text(f"tasks {done}/{tasks}" if tasks else "")
