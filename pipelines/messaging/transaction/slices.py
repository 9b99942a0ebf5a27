"""Decide which local transactions a put runs next, and count how its half messages have ended.

A put runs a batch in slices. Each slice is one Spark job that ends with the put's lease, and one commit of the answers.
"""

from collections import Counter
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.messaging.transaction.halves import COMMIT, DISCARD, ROLLBACK

# A slice offers a task at least this many messages.
MIN_MESSAGES_PER_TASK = 1_000


def next_slice(tasks: np.ndarray, has_just_run: np.ndarray, is_waiting: np.ndarray) -> np.ndarray:
    """Choose the messages of the next slice, so that a large batch is not read in full for each slice.

    The slice has twice as many tasks, and twice as many messages per task, as the last slice got through.

    Args:
        tasks: For each message, in ascending order, the task that reads it.
        has_just_run: Whether each message's local transaction ran in the last slice. At least one did.
        is_waiting: Whether each message has yet to run.

    Returns:
        The indexes of the chosen messages.
    """
    done = np.bincount(tasks[has_just_run])
    waiting = np.flatnonzero(is_waiting)
    place_in_task = np.arange(len(waiting)) - np.searchsorted(tasks[waiting], tasks[waiting])
    task_number = np.cumsum(place_in_task == 0)
    per_task = max(2 * int(done.max()), MIN_MESSAGES_PER_TASK)
    return waiting[(place_in_task < per_task) & (task_number <= 2 * np.count_nonzero(done))]


@dataclass(frozen=True)
class Tally:
    """How the half messages of a put have ended.

    Attributes:
        counts: The numbers `committed`, `rolled_back`, `refused` and `unknown`.
        not_run: The unique keys of the messages that another job rolled back or discarded before they could run.
    """

    counts: Counter[str]
    not_run: pa.ChunkedArray


def tally(outcomes: pa.Table, answers: pa.Table, first_offset: int | None) -> Tally:
    """Count each message that a put has appended or run, whichever job has ended it.

    Args:
        outcomes: The batch's `outcomes_of`.
        answers: The `physical_offset` and `state` of each local transaction that the put ran.
        first_offset: The first physical offset that the put appended; None if it appended nothing.
    """
    rows = outcomes.join(answers.select(["physical_offset", "state"]), "physical_offset")
    has_run = pc.field("state").is_valid()
    is_appended = pc.scalar(False) if first_offset is None else pc.field("physical_offset") >= first_offset
    counts = Counter[str]()
    groups = rows.filter(has_run | is_appended).group_by(["state", "ended_as"]).aggregate([([], "count_all")])
    for group in groups.to_pylist():
        counts[_count_name(group["state"], group["ended_as"])] += group["count_all"]
    is_dropped = pc.field("ended_as").isin([ROLLBACK, DISCARD])
    not_run = rows.filter(~has_run & is_dropped & (is_appended | pc.field("was_checked")))
    return Tally(counts, not_run.sort_by("physical_offset").column("unique_key"))


def _count_name(state: str | None, ended_as: str | None) -> str:
    if state in ("COMMIT", "ROLLBACK") and state.lower() != ended_as:
        return "refused"
    return "unknown" if ended_as is None else "committed" if ended_as == COMMIT else "rolled_back"
