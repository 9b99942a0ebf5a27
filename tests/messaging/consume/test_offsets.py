"""Group offsets: when a run's commit applies, and what a reset clears."""

import pytest

from commitlake.pipelines.messaging.consume.offsets.committed import (
    Offset,
    OffsetAdvance,
    plan_commit,
    plan_in_flight,
    plan_reset,
    read_in_flight,
    read_offsets,
)
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.storage.encodings.waits import Wait
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import START_MS

FIRST, SECOND, OTHER = ("T", 0), ("T", 1), ("U", 0)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("next_offset", "was", "may_decrease", "found", "moves"),
    [
        (5, 3, False, 3, True),
        (5, 5, False, 5, False),
        (2, 5, False, 5, False),
        (2, 5, True, 5, True),
        (2, 5, True, 4, False),
        (5, 5, True, 5, False),
        (3, 2, True, 4, False),
        (3, 4, False, None, True),
    ],
    ids=[
        "on", "where it was", "back, which it may not", "back from what was read", "back, but another run has moved it",
        "not back from where it was", "another run is further on", "nothing was recorded",
    ],
)  # fmt: skip
def test_offset_is_compared_and_set_from_the_value_read(
    next_offset: int, was: int, may_decrease: bool, found: int | None, moves: bool
) -> None:
    reached = OffsetAdvance(FIRST, next_offset, was=was, may_decrease=may_decrease)
    assert reached.moves(None if found is None else Offset(found)) == moves


@pytest.mark.quick
@pytest.mark.parametrize(
    ("found", "is_exclusive", "is_taken"),
    [(3, True, False), (5, True, False), (4, True, True), (4, False, False)],
)
def test_exclusive_queue_overrides_a_foreign_offset(found: int, is_exclusive: bool, is_taken: bool) -> None:
    assert OffsetAdvance(FIRST, 5, was=3, is_exclusive=is_exclusive).is_taken(Offset(found)) == is_taken


def test_reset_clears_suspension_only_in_its_queues(store: StoreTables) -> None:
    come = [OffsetAdvance(queue, 4) for queue in (FIRST, SECOND)]
    commit(store, lambda at: plan_commit(at, "g", "", come, START_MS))
    commit(
        store,
        lambda at: plan_in_flight(
            at, "g", {FIRST: (Wait(4, 1, START_MS),), SECOND: (Wait(4, 2, START_MS),)}, come
        ),
    )
    commit(store, lambda at: plan_reset(at, "g", {FIRST: 0}, START_MS))
    assert read_in_flight(store.snapshot(), "g") == {SECOND: (Wait(4, 2, START_MS),)}
    assert read_offsets(store.snapshot(), "g") == {FIRST: Offset(0, 1), SECOND: Offset(4)}
    # The run that read it before does not move it.
    late = commit(store, lambda at: plan_commit(at, "g", "", [OffsetAdvance(FIRST, 9)], START_MS)).result
    assert (late["reset"], read_offsets(store.snapshot(), "g")[FIRST]) == ([FIRST], Offset(0, 1))


def test_commit_changes_only_its_queue(store: StoreTables) -> None:
    def record(group: str, client: str, *reached: OffsetAdvance) -> Plan:
        return commit(store, lambda at: plan_commit(at, group, client, reached, START_MS)).plan

    def recorded(group: str, client: str = "") -> dict[Queue, Offset]:
        return read_offsets(store.snapshot(), group, client)

    record("g", "", *[OffsetAdvance(queue, 4) for queue in (FIRST, SECOND, OTHER)])
    record("g", "client", OffsetAdvance(FIRST, 2))
    record("h", "", OffsetAdvance(FIRST, 3))
    record("g", "", OffsetAdvance(FIRST, 6, was=4))
    assert recorded("g") == {FIRST: Offset(6), SECOND: Offset(4), OTHER: Offset(4)}
    assert (recorded("g", "client"), recorded("h")) == ({FIRST: Offset(2)}, {FIRST: Offset(3)})

    for target in (1, 0):
        commit(store, lambda at, target=target: plan_reset(at, "g", {FIRST: target, ("U", 1): 5}, START_MS))
    assert recorded("g") == {FIRST: Offset(0, 2), SECOND: Offset(4), OTHER: Offset(4), ("U", 1): Offset(5, 2)}
    late = record(
        "g",
        "",
        OffsetAdvance(FIRST, 7),
        OffsetAdvance(SECOND, 7, was=3, is_exclusive=True),
        OffsetAdvance(OTHER, 3),
    )
    assert late == Plan((), {"reset": [FIRST], "taken": [SECOND], "recorded": {OTHER: 4}})

    of_broker = {("g", *FIRST): 9, ("g", *SECOND): 9, ("g", *OTHER): 3, ("g", "V", 0): 5}
    for _ in range(2):
        last = commit(store, lambda at: plan_advance_offsets(at, of_broker, START_MS)).plan
    assert last == Plan()
    assert recorded("g") == {
        FIRST: Offset(0, 2), SECOND: Offset(9), OTHER: Offset(4), ("U", 1): Offset(5, 2), ("V", 0): Offset(5),
    }  # fmt: skip
    assert recorded("g", "client") == {FIRST: Offset(0, 2)}


def test_suspension_is_changed_by_the_reading_run(store: StoreTables) -> None:
    come = [OffsetAdvance(queue, 4) for queue in (FIRST, SECOND, OTHER)]
    waits = dict.fromkeys((FIRST, SECOND, OTHER), (Wait(4, 1, START_MS), Wait(5, 1, START_MS)))
    commit(store, lambda at: plan_commit(at, "g", "", come, START_MS))
    for group in ("g", "h"):
        commit(store, lambda at, group=group: plan_in_flight(at, group, waits, come))
    assert plan_in_flight(store.snapshot(), "g", waits, come) == Plan()
    commit(store, lambda at: plan_reset(at, "g", {FIRST: 0}, START_MS))
    commit(
        store,
        lambda at: plan_in_flight(
            at, "g", {FIRST: (Wait(0, 1, START_MS),)}, [OffsetAdvance(FIRST, 0, generation=1)]
        ),
    )

    by_others = [OffsetAdvance(FIRST, 6), OffsetAdvance(SECOND, 6, was=5, is_exclusive=True)]
    changes = dict.fromkeys([FIRST, SECOND], ())
    assert plan_in_flight(store.snapshot(), "g", changes, by_others) == Plan()
    own = [OffsetAdvance(FIRST, 6, generation=1), OffsetAdvance(SECOND, 6, was=4, is_exclusive=True)]
    commit(store, lambda at: plan_in_flight(at, "g", {FIRST: (), SECOND: (Wait(5, 2, START_MS),)}, own))
    assert read_in_flight(store.snapshot(), "g") == {SECOND: (Wait(5, 2, START_MS),), OTHER: waits[OTHER]}
    assert read_in_flight(store.snapshot(), "h") == waits
