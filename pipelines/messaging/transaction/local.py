"""Run the producer's own ("local") transaction for each transactional message of a put, then commit or roll it back."""

import inspect
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any

from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.loading import UserFunction, load_function
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.transaction.callbacks import Checker, call_for_states
from commitlake.pipelines.messaging.transaction.operation import end_by_states
from commitlake.pipelines.messaging.transaction.requests import open_halves_of
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.storage.store.context import JobContext


def load_local_transaction(target: UserFunction | None, argument: Any) -> Checker | None:
    """Load a local transaction function and bind its second argument, like RocketMQ's `executeLocalTransaction`."""
    if target is None:
        if argument is not None:
            raise BadInput("--transaction-arg needs --local-transaction.", code="INVALID_OPTION")
        return None
    execute = load_function("--local-transaction", target)
    if argument is None and _accepts(execute, 1):
        return execute
    if not _accepts(execute, 2):
        expected = (
            "(message) or (message, arg)" if argument is None else "(message, arg) to use --transaction-arg"
        )
        raise BadInput(f"--local-transaction must accept the arguments {expected}.", code="USER_CODE_INVALID")
    # Ship the argument like code, because it may be an instance of a class in the user's project.
    shipped = load_function("--transaction-arg", partial(itemgetter(0), [argument]))
    return lambda message: execute(message, shipped())


def _accepts(function: Callable[..., Any], arguments: int) -> bool:
    try:
        inspect.signature(function).bind(*[None] * arguments)
    except TypeError:
        return False
    except ValueError:  # some built-in functions have no signature
        pass
    return True


def run_local_transactions(context: JobContext, batch_id: str, execute: Checker) -> dict[str, int]:
    """Call the user's `execute` for each uncommitted message of a put, and commit or roll back as it decides.

    Returns:
        The counts `committed`, `rolled_back`, `refused` and `unknown`.
    """
    open_halves = open_halves_of(context.store.snapshot(), batch_id)
    states = call_for_states(context, open_halves, execute, "local transaction")
    ended = end_by_states(context, states, from_check=False).as_dict()
    return {**ended, "unknown": states.num_rows - sum(ended.values())}


def roll_back_halves(context: JobContext, batch_id: str, from_offset: int | None) -> dict[str, int]:
    """Roll back the transactional messages that a put just appended, without calling the user's transaction function.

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
