"""Repeat `run_cycle` in a long-running job, continuing to deliver messages even if an input file becomes invalid."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.messaging.cycle.operation import CycleResult
from commitlake.pipelines.storage.store.context import JobContext

_NO_PUT: dict[str, Any] = {"messages": None}
# Checks are skipped along with invalid end requests, or they could discard a message whose COMMIT is in that file.
_NO_TRANSACTIONS: dict[str, Any] = {"ends": None, "checker": None, "outcomes": None, "producer_group": None}


class RepeatingCycle:
    """Runs one cycle per interval of `run_cycle --every` and adds up the results.

    Attributes:
        error: The input error of the latest cycle, if any.
    """

    def __init__(self, context: JobContext, cycle: Callable[..., CycleResult], *, puts_once: bool) -> None:
        self._context, self._cycle = context, cycle
        self._later_ticks = _NO_PUT if puts_once else {}
        self._total: CycleResult | None = None
        self.error: StoreError | None = None

    @property
    def total(self) -> CycleResult:
        """The combined result of all cycles so far."""
        assert self._total is not None, "the first tick runs immediately"
        return self._total

    def tick(self) -> None:
        """Reload the store's settings and run one cycle.

        In the first cycle, an invalid input raises an error. Later cycles skip that input and run their other steps.
        """
        self._context.store.read_settings_again()
        if self._total is None:
            self._total = replace(self._cycle(), ticks=1)
        else:
            self._total = self._total.followed_by(replace(self._run_valid_steps(), ticks=1))

    def _run_valid_steps(self) -> CycleResult:
        errors: list[StoreError] = []
        for skipped in ({}, _NO_PUT, _NO_TRANSACTIONS, _NO_PUT | _NO_TRANSACTIONS):
            try:
                result = self._cycle(**(self._later_ticks | skipped))
            except StoreError as failure:
                if not isinstance(failure, BadInput) and failure.code != "INPUT_CHANGED":
                    raise
                errors.append(failure)
                continue
            for text in dict.fromkeys(map(str, errors)):
                self._context.warn(f"Skipped an invalid input; the next cycle reads it again. {text}")
            self.error = errors[0] if errors else None
            return result
        raise errors[-1]
