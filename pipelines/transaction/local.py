"""Run the producer's local transaction for each half message of a put."""

from collections.abc import Callable
from typing import Any

from pyspark.sql import functions as F

from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.transaction.check import answers
from commitlake.pipelines.transaction.operation import end_by_states
from commitlake.pipelines.transaction.requests import open_halves_of
from commitlake.pipelines.transaction.state import TransactionState


def run_local_transactions(context: JobContext, batch_id: str, execute: Callable[..., Any]) -> dict[str, int]:
    """Call `execute` for each unresolved half message of a batch and end the message with the returned state.

    Returns:
        The counts `committed`, `rolled_back`, `refused` and `unknown`.
    """
    open_halves = open_halves_of(context.store.snapshot(), batch_id)
    states = answers(open_halves, execute, context.store.settings["maxUnpackedBytes"]).toArrow()
    ended = end_by_states(context, states, from_check=False).as_dict()
    return {**ended, "unknown": states.num_rows - sum(ended.values())}


def roll_back_halves(context: JobContext, batch_id: str, from_offset: int | None) -> dict[str, int]:
    """Roll back a batch's new half messages without running their local transactions.

    A RocketMQ producer does the same if the send status is not SEND_OK (docs/rocketmq/delay-retry-transaction.md 5.1).

    Args:
        from_offset: The first physical offset that this run appended, or None if it appended nothing. Half messages of
            earlier runs stay unresolved, because their local transactions may have run.
    """
    is_new = F.lit(False) if from_offset is None else F.col("physical_offset") >= from_offset
    open_halves = open_halves_of(context.store.snapshot(), batch_id).where(is_new)
    state = F.lit(TransactionState.ROLLBACK.value).alias("state")
    states = open_halves.select("physical_offset", state).toArrow()
    if states.num_rows:
        context.warn(
            f"{states.num_rows:,} half messages are rolled back without running their local transactions, because they "
            "were not replicated in time. When the slaves have caught up, put only these messages under a new batch id."
        )
    return {**end_by_states(context, states, from_check=False).as_dict(), "unknown": 0}
