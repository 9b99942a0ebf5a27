"""The built-in validation suites that `validate --suite` selects from."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.maintenance.validate import (
    appends,
    caches,
    erasures,
    lineage,
    records,
    state,
    targets,
)
from commitlake.pipelines.maintenance.validate.derived import derived_checks, derived_invariants
from commitlake.pipelines.maintenance.validate.invariant import Invariant, InvariantCheck, PassedCheck
from commitlake.pipelines.maintenance.validate.scope import Scope
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.snapshot import Snapshot

MakeCheck = Callable[[Snapshot, Scope, Settings], InvariantCheck | PassedCheck]


@dataclass(frozen=True)
class Suite:
    """A group of related checks.

    Attributes:
        about: Short description, for error messages.
        checks: Factories of the checks. Each check is one pass over its rows.
        invariants: The invariants of all checks, available without building them.
    """

    about: str
    checks: Sequence[MakeCheck]
    invariants: Sequence[Invariant]


SUITES: Mapping[str, Suite] = {
    "log": Suite(
        "record integrity and ordering",
        (
            lambda snapshot, scope, _: appends.last_append(snapshot),
            records.whole_records,
            records.records_in_order,
            lambda snapshot, scope, _: records.queues_over_segments(snapshot, scope),
        ),
        (appends.PLANNED, appends.APPEND_ONLY, *records.INVARIANTS),
    ),
    "queues": Suite("consume_queue matches the log", derived_checks("queues"), derived_invariants("queues")),
    "index": Suite("message_index matches the log", derived_checks("index"), derived_invariants("index")),
    "parked": Suite(
        "scheduled and half messages, and the parked table",
        (lambda snapshot, scope, _: lineage.waiting_records(snapshot, scope), *derived_checks("parked")),
        (lineage.DUE, lineage.NOT_DUE, *derived_invariants("parked")),
    ),
    "lineage": Suite(
        "re-appended messages, their sources and the claims table",
        (lineage.reappended_records, *derived_checks("lineage")),
        (*lineage.OF_COPIES, *derived_invariants("lineage")),
    ),
    "caches": Suite(
        "queue_bounds and progress agree with the log",
        (caches.queue_bounds, lambda snapshot, scope, _: caches.job_positions(snapshot)),
        (caches.AS_OF, caches.ENDS, caches.BEGINS, caches.AHEAD),
    ),
    "offsets": Suite(
        "consumer offsets",
        (
            lambda snapshot, scope, _: state.group_offsets(snapshot),
            lambda snapshot, scope, _: state.in_flight(snapshot),
        ),
        (state.READ, state.GONE, state.IN_WORK),
    ),
    "settings": Suite(
        "settings, and unique keys in the metadata tables",
        (
            lambda snapshot, scope, _: state.settings_given(snapshot),
            lambda snapshot, scope, _: state.keys_of_state(snapshot),
        ),
        (state.SETTING, state.KEYS),
    ),
}

# Run by default only if the store has materialized tables or erasures, respectively.
TARGETS = "targets"
ALL_SUITES: Mapping[str, Suite] = {
    **SUITES,
    TARGETS: Suite(
        "materialized tables match the log",
        (lambda snapshot, scope, _: targets.target_rows_match(snapshot),),
        (targets.COMPARABLE, targets.MATCHES),
    ),
    erasures.SUITE: Suite(
        "completed erasures have left no data",
        (lambda snapshot, scope, _: erasures.completed_erasures(snapshot),),
        (erasures.ERASED,),
    ),
}


def chosen_suites(names: Iterable[str]) -> list[str]:
    """Return the requested suite names, by default those of every store. Raises BadInput for an unknown name."""
    requested = list(names) or list(SUITES)
    unknown = [name for name in requested if name not in ALL_SUITES]
    if unknown:
        listed = "; ".join(f"{name}: {suite.about}" for name, suite in ALL_SUITES.items())
        raise BadInput(f"--suite is {unknown[0]!r}; expected one of {listed}.", code="INVALID_OPTION")
    return [name for name in ALL_SUITES if name in requested]
