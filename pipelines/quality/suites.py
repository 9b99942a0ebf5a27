"""The built-in validation suites that `validate --suite` selects from."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.quality import appends, caches, lineage, records, state
from commitlake.pipelines.quality.derived import derived_checks, derived_promises
from commitlake.pipelines.quality.invariant import Invariant, InvariantCheck
from commitlake.pipelines.quality.scope import Scope
from commitlake.pipelines.rocketmq.settings import Settings
from commitlake.pipelines.store.snapshot import Snapshot

MakeCheck = Callable[[Snapshot, Scope, Settings], InvariantCheck]


@dataclass(frozen=True)
class Suite:
    """A group of related checks.

    Attributes:
        about: Short description, for error messages.
        checks: Factories of the checks. Each check is one pass over its rows.
        promises: The invariants of all checks, available without building them.
    """

    about: str
    checks: Sequence[MakeCheck]
    promises: Sequence[Invariant]


SUITES: Mapping[str, Suite] = {
    "log": Suite(
        "record integrity and ordering",
        (
            lambda at, scope, _: appends.last_append(at),
            records.whole_records,
            records.records_in_order,
            lambda at, scope, _: records.queues_over_segments(at, scope),
        ),
        (appends.PLANNED, appends.APPEND_ONLY, *records.PROMISES),
    ),
    "queues": Suite("consume_queue matches the log", derived_checks("queues"), derived_promises("queues")),
    "index": Suite("message_index matches the log", derived_checks("index"), derived_promises("index")),
    "parked": Suite(
        "scheduled and half messages, and the parked table",
        (lambda at, scope, _: lineage.waiting_records(at, scope), *derived_checks("parked")),
        (lineage.DUE, lineage.NOT_DUE, *derived_promises("parked")),
    ),
    "lineage": Suite(
        "re-appended messages, their sources and the claims table",
        (lineage.copies, *derived_checks("lineage")),
        (*lineage.OF_COPIES, *derived_promises("lineage")),
    ),
    "caches": Suite(
        "queue_bounds and progress agree with the log",
        (caches.queue_bounds, lambda at, scope, _: caches.followers(at)),
        (caches.AS_OF, caches.ENDS, caches.BEGINS, caches.AHEAD),
    ),
    "offsets": Suite(
        "consumer offsets",
        (lambda at, scope, _: state.group_offsets(at), lambda at, scope, _: state.in_flight(at)),
        (state.READ, state.GONE, state.IN_WORK),
    ),
    "settings": Suite(
        "settings, and unique keys in the metadata tables",
        (lambda at, scope, _: state.settings_given(at), lambda at, scope, _: state.keys_of_state(at)),
        (state.SETTING, state.KEYS),
    ),
}


def chosen_suites(names: Iterable[str]) -> list[str]:
    """Return the requested suite names, by default all. Raises BadInput for an unknown name."""
    asked = list(names)
    unknown = [name for name in asked if name not in SUITES]
    if unknown:
        listed = "; ".join(f"{name}: {suite.about}" for name, suite in SUITES.items())
        raise BadInput(f"--suite is {unknown[0]!r}; expected one of {listed}", code="INVALID_OPTION")
    return [name for name in SUITES if name in asked or not asked]
