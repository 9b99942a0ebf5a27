"""The doctor operation: diagnose the Spark session and the store."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.engine.runtime.class_archive import ClassArchive
from commitlake.pipelines.monitoring.doctor.check import Check, Verdict, ok, run_checks
from commitlake.pipelines.monitoring.doctor.session import session_checks
from commitlake.pipelines.monitoring.doctor.store import store_checks, tables
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.store import StoreTables


@dataclass(frozen=True)
class DoctorResult(OperationResult):
    """The outcome of the health checks.

    Attributes:
        checked: Checks run.
        bad: Checks that failed.
        warnings: Checks that passed with a warning.
        checks: Every check, with its `name`, `verdict`, observation (`found`) and `remedy`.
    """

    checked: int
    bad: int
    warnings: int
    checks: tuple[Check, ...] = field(metadata=PYTHON_ONLY, repr=False)


def doctor(context: JobContext) -> DoctorResult:
    """Check the Spark session and the store, and suggest a fix for each problem.

    Changes no table. Problems are reported in the result rather than raised.
    """
    return summarize(list(session_and_store_checks(context)))


def summarize(checks: Sequence[Check]) -> DoctorResult:
    """Count the verdicts of completed checks."""
    verdicts = [check.verdict for check in checks]
    return DoctorResult(len(checks), verdicts.count(Verdict.bad), verdicts.count(Verdict.warn), tuple(checks))


def session_and_store_checks(
    context: JobContext, class_archive: ClassArchive | None = None
) -> Iterator[Check]:
    """Yield each check as it completes, skipping those whose prerequisite failed.

    Args:
        class_archive: The class data sharing archive that the JVM should be using, if any.
    """
    session = next(run_checks([("session", lambda: _session(context))]))
    yield session
    if session.verdict == Verdict.bad:
        return
    yield from run_checks(session_checks(context.spark, class_archive))
    if context.store_uri:
        store = StoreTables(context.spark, context.store_uri)
        yield from run_checks([("tables", lambda: tables(store))])
        if store.exists():
            yield from run_checks(store_checks(store, context.now_ms))


def _session(context: JobContext) -> Check:
    started = time.monotonic()
    spark = context.spark.sparkContext
    seconds = time.monotonic() - started
    return ok(
        "session",
        f"Spark {spark.version} on {spark.master}, parallelism {spark.defaultParallelism}, ready in {seconds:.1f} s",
    )
