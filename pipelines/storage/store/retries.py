"""Repeat work that conflicted with another writer, with exponential backoff."""

import logging
from collections.abc import Callable
from typing import NoReturn

from tenacity import (
    RetryCallState,
    Retrying,
    retry_if_exception_type,
    stop_after_attempt,
    wait_random_exponential,
)

from commitlake.pipelines.errors import CommitConflictError

log = logging.getLogger(__name__)


# A long put can conflict several times with jobs that commit every few seconds. Forty attempts with pauses of up to five
# seconds last minutes; contention beyond that needs an operator.
ATTEMPTS = 40
LONGEST_PAUSE_SECONDS = 5


def retry_conflicts[T](
    attempt: Callable[[], T], attempts: int = ATTEMPTS, conflict: type[Exception] = CommitConflictError
) -> T:
    """Call `attempt` until it does not raise `conflict`, and return its result.

    Raises:
        CommitConflictError: If every attempt conflicted.
    """
    retrying = Retrying(
        retry=retry_if_exception_type(conflict),
        stop=stop_after_attempt(attempts),
        wait=wait_random_exponential(multiplier=0.1, max=LONGEST_PAUSE_SECONDS),
        before_sleep=_log_conflict,
        retry_error_callback=_raise_retries_exhausted,
    )
    return retrying(attempt)


def _log_conflict(state: RetryCallState) -> None:
    log.info("commit attempt %d conflicted with another writer; retrying", state.attempt_number)


def _raise_retries_exhausted(state: RetryCallState) -> NoReturn:
    assert state.outcome is not None, "called after an attempt"
    last = state.outcome.exception()
    cause = str(last).removesuffix(".")
    raise CommitConflictError(
        f"All {state.attempt_number} attempts to commit conflicted with another writer (last conflict: {cause}). It is safe "
        "to retry. If this recurs, run fewer concurrent jobs on this store."
    ) from last
