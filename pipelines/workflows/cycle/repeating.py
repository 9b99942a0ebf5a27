"""Repeat `run_cycle` in a long-running job, continuing to deliver messages even if an input file becomes invalid."""

from dataclasses import replace

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.cycle.operation import Cycle, CycleResult


class RepeatingCycle:
    """Runs one cycle per interval of `run_cycle --every` and adds up the results.

    Attributes:
        error: The input error of the latest cycle, if any.
    """

    def __init__(self, context: JobContext, cycle: Cycle) -> None:
        self._context, self._cycle = context, cycle
        self._total: CycleResult | None = None
        self.error: StoreError | None = None

    @property
    def total(self) -> CycleResult:
        """The combined result of all cycles so far."""
        assert self._total is not None, "the first tick runs immediately"
        return self._total

    def tick(self) -> None:
        """Reload the store's settings and run one cycle.

        Every cycle skips an invalid input and runs its other steps. The first one then raises the error; later ones warn.
        """
        self._context.store.read_settings_again()
        if self._total is None:
            self._total = replace(self._cycle.run(self._context), ticks=1)
            if self._cycle.batch_id is not None:
                self._cycle = replace(self._cycle, messages=None)
            return
        result, errors = self._cycle.run_valid_steps(self._context, always_puts=True)
        for error in errors:
            self._context.warn(f"Skipped an invalid input; the next cycle reads it again. {error}")
        self.error = errors[0] if errors else None
        self._total = self._total.followed_by(replace(result, ticks=1))
