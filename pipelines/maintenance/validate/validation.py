"""Run validation suites against one snapshot and record their findings."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.validate.derived import DERIVED_TABLES
from commitlake.pipelines.maintenance.validate.expectations import Finding, Validator
from commitlake.pipelines.maintenance.validate.scope import Scope
from commitlake.pipelines.maintenance.validate.state import usable_settings
from commitlake.pipelines.maintenance.validate.suites import ALL_SUITES
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import (
    COMMITLOG,
    CONSUMER_OFFSETS,
    DERIVED,
    IN_FLIGHT,
    KEY_POSITIONS,
    PROGRESS,
    QUEUE_BOUNDS,
    STORE_SETTINGS,
    VALIDATIONS,
)

# Pinned in this order, so that no table is ahead of the tables that it derives from.
PIN_ORDER = (KEY_POSITIONS, CONSUMER_OFFSETS, IN_FLIGHT, PROGRESS, *DERIVED, QUEUE_BOUNDS, COMMITLOG)

DERIVED_INVARIANTS = frozenset(
    invariant for derived in DERIVED_TABLES for invariant in (derived.missing, derived.surplus)
)


def validate_suites(
    validator: Validator, snapshot: Snapshot, scopes: Mapping[str, Scope], advance: Callable[[int], None]
) -> list[Finding]:
    """Return one finding per invariant of the suites in `scopes`, reporting progress after each check."""
    for table in PIN_ORDER:
        snapshot.version(table)
    settings = usable_settings({row.name: row.value for row in snapshot.rows(STORE_SETTINGS)})

    def found() -> Iterator[Finding]:
        for name, scope in scopes.items():
            for make_check in ALL_SUITES[name].checks:
                yield from validator.findings(make_check(snapshot, scope, settings))
                advance(1)

    return list(found())


def plan_record(
    snapshot: Snapshot, findings: Sequence[Finding], scopes: Mapping[str, Scope], run_id: str, now_ms: int
) -> Plan:
    """Plan appending findings to `validations`. `checked_ms` always increases, even if machine clocks differ."""
    latest = snapshot.greatest_by_statistics(VALIDATIONS, "checked_ms")
    if latest is None:
        latest = snapshot.read(VALIDATIONS).agg(F.max("checked_ms").alias("ms")).collect()[0].ms
    checked_ms = now_ms if latest is None else max(now_ms, latest + 1)
    rows = [
        (
            run_id,
            checked_ms,
            finding.suite,
            finding.invariant.description,
            finding.invariant.severity,
            scopes[finding.suite].after_append,
            scopes[finding.suite].to_append,
            finding.checked,
            finding.broken,
            list(finding.violations),
        )
        for finding in findings
    ]
    return Plan((snapshot.append_unnumbered(VALIDATIONS, rows),))
