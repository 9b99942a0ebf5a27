"""Log a group's failed and slow calls, at a limited rate."""

import math
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.batch_outcome import LISTED_ERROR_CHARS, frames_of
from commitlake.pipelines.messaging.consume.status import RETRY_LATER
from commitlake.pipelines.messaging.retry.send_back import DEAD_LETTER, DROPPED, RETRY
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.times import format_time

WINDOW_SECONDS = 60.0
# Per window, this many messages are named for each kind of error, and in all.
PER_KIND, PER_WINDOW = 3, 20
# The same traceback is printed again after this long.
TRACEBACK_SECONDS = 600.0
_SLOW = "slow call"


class FailureLog:
    """Names some failed messages of each kind, and counts the others. Any thread may use it."""

    def __init__(self, context: JobContext, group: str) -> None:
        self._context = context
        self._group = group
        self._lock = threading.Lock()
        self._window_ends = -math.inf
        self._named = Counter[str]()
        self._unnamed = 0
        # When each traceback was last printed, by its frames.
        self._printed_at: dict[str, float] = {}

    def sent_back(self, failed: pa.Table, outcomes: pa.Table, count: int) -> None:
        """Log `count` failed messages that a commit has retried or dead-lettered. Those in both tables can be named."""
        fates = outcomes.select(["source_offset", "outcome", "delay_ms"])
        rows = failed.join(fates, "source_offset", join_type="inner")
        for row, traceback in self._chosen(rows):
            self._warn(row, self._fate(row["outcome"], row["delay_ms"]), traceback)
        self.count_unnamed(count - rows.num_rows)

    def count_unnamed(self, count: int) -> None:
        """Count failures whose details have stayed on the executors."""
        with self._lock:
            self._unnamed += max(count, 0)

    def kept(self, failed: pa.Table, holds_key: bool = False) -> None:
        """Log failed messages that block their queues, or that a broadcasting client skips.

        Args:
            holds_key: They hold only their keys, which the first line of each error names.
        """
        for row, traceback in self._chosen(failed) if failed.num_rows else ():
            if row["return_type"] == RETRY_LATER:
                subject = self._subject(row["unique_key"], row["source_offset"], row["failed_ms"])
                held, error = (
                    f"the key {row['error']}".split("\n", 1) if holds_key else ("the group", row["error"])
                )
                self._context.warn(
                    f"{subject} holds {held} for {row['suspend_ms'] / 1000:g} s, because its listener has raised "
                    f"{error[:LISTED_ERROR_CHARS]}. It keeps its place and its attempts."
                )
                continue
            fate = "Broadcasting has no retries"
            if row["is_suspended"]:
                fate = f"It blocks its queue, and is tried again in {row['suspend_ms'] / 1000:g} s or more"
            self._warn(row, fate, traceback)

    def slow(self, unique_key: str | None, physical_offset: int, seconds: float) -> None:
        with self._lock:
            self._begin_window()
            if self._named[_SLOW] >= PER_KIND:
                return
            self._named[_SLOW] += 1
        subject = self._subject(unique_key, physical_offset, self._context.now_ms)
        self._context.warn(
            f"{subject} has been in its listener for {seconds:.0f} s. The call fails once it exceeds the group's consume "
            "timeout."
        )

    def alone(self, unique_key: str | None, physical_offset: int, deaths: int) -> None:
        """Name a suspect before its call, whatever the rate, because this may be the job's last line."""
        cause = (
            f"the service was killed during its call, {plural(deaths, 'time')}. Such a kill counts as an attempt, and "
            "the message is not called again after three at most"
            if deaths
            else "it was among the messages in progress when the service was killed again. It keeps its attempts"
        )
        self._context.warn(
            f"{self._subject(unique_key, physical_offset, self._context.now_ms)} is called alone, because {cause}."
        )

    def flush(self, is_last: bool = False) -> None:
        """Report the number of failures that were not named, once their window has ended."""
        with self._lock:
            if is_last:
                self._window_ends = -math.inf
            self._begin_window()

    def _begin_window(self) -> None:
        if (now := time.monotonic()) < self._window_ends:
            return
        if self._unnamed:
            self._context.warn(
                f"Group {self._group} has had {plural(self._unnamed, 'more failure')}, which this log does not list. "
                "The table `failures` has the errors of sent-back messages."
            )
        self._window_ends = now + WINDOW_SECONDS
        self._named = Counter()
        self._unnamed = 0
        self._printed_at = {key: at for key, at in self._printed_at.items() if now - at < TRACEBACK_SECONDS}

    def _chosen(self, failed: pa.Table) -> Iterator[tuple[Mapping[str, Any], str | None]]:
        """Choose the failures to name, each with its traceback if that is new. A new one is named beyond PER_KIND."""
        has_traceback = pc.field("traceback").is_valid()
        failed, chosen = failed.sort_by("source_offset"), []
        candidates = [
            row
            for rows in (failed.filter(has_traceback), failed.filter(~has_traceback))
            for row in rows[:1_000].to_pylist()
        ]
        with self._lock:
            self._begin_window()
            for row in candidates:
                # A message's retries must not keep its move to the dead letters out of the log.
                kind = f"{row['error'].partition(':')[0]} {row.get('outcome')}"
                frames = frames_of(row["traceback"])
                is_new = frames is not None and frames not in self._printed_at
                if self._named.total() < PER_WINDOW and (is_new or self._named[kind] < PER_KIND):
                    self._named[kind] += 1
                    chosen.append((row, row["traceback"] if is_new else None))
                    if is_new and frames is not None:
                        self._printed_at[frames] = time.monotonic()
            self._unnamed += failed.num_rows - len(chosen)
        return iter(chosen)

    def _fate(self, outcome: str, delay_ms: int) -> str:
        if outcome == DROPPED:
            return "It was dropped, because the group has no retry queues"
        if outcome != RETRY:
            return "It is now a dead letter" + (
                "" if outcome == DEAD_LETTER else ", because it is too large to retry"
            )
        return f"Its next attempt is due in {delay_ms / 1000:g} s"

    def _subject(self, unique_key: str | None, physical_offset: int, at_ms: int) -> str:
        name = f"at physical offset {physical_offset}" if unique_key is None else unique_key[:100]
        return f"{format_time(self._context.fixed_now_ms or at_ms)} group {self._group}: message {name}"

    def _warn(self, row: Mapping[str, Any], fate: str, traceback: str | None) -> None:
        subject = self._subject(row["unique_key"], row["source_offset"], row["failed_ms"])
        self._context.warn(
            f"{subject} failed in attempt {row['reconsume_times'] + 1} ({row['error'][:LISTED_ERROR_CHARS]}). {fate}."
            + ("" if traceback is None else f"\n{traceback}")
        )
