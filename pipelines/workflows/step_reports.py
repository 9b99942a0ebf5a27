"""Report the failures and recoveries of the steps of a job that keeps running."""

from collections.abc import Mapping

from commitlake.pipelines.errors import StoreError, capitalized
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.backoff import Backoff


def reporting_backoff(context: JobContext, is_repeating: bool) -> Backoff:
    """Return a `Backoff` that warns when a step begins to fail, and reports when it recovers."""
    known: Mapping[str, StoreError] = {}

    def report(errors: Mapping[str, StoreError]) -> None:
        nonlocal known
        for name, error in errors.items():
            if str(error) != str(known.get(name)):
                outcome = "has failed, and is tried again after a pause" if is_repeating else "has failed"
                context.warn(f"{capitalized(name)} {outcome}. {error}")
        for name in known.keys() - errors.keys():
            context.info(f"{name} has recovered")
        known = errors

    return Backoff(context, "STEP_FAILED", report=report)


def step_failure(backoff: Backoff) -> StoreError | None:
    """Return an error that names the failing steps, and has the code and text of the first. None if none fails."""
    if not (names := sorted(backoff.errors)):
        return None
    first = backoff.errors[names[0]]
    return StoreError(
        f"{capitalized(' and '.join(names))} failed. {first}", code=first.code, remedy=first.remedy
    )
