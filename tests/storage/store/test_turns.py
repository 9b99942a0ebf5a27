"""A writer that has lost a race gets the next turn, and a process's appends do not race at all."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import commitlake.pipelines.storage.store.commit as committing
from commitlake import TransactionState
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.messaging.delay.operation import deliver
from commitlake.pipelines.messaging.transaction.operation import check_transactions
from commitlake.pipelines.messaging.transaction.state_source import StateSource
from commitlake.pipelines.storage.store import turns
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS, Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.tickets import (
    TURNS_DIRECTORY,
    Ticket,
    TicketQueue,
    first_ahead,
    lease_after,
    scope_of,
)
from commitlake.pipelines.storage.store.turns import append_turn
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, CUTS, EPOCHS
from tests.harness import START_MS
from tests.races import lost_beside_a_busy_writer

# Only ends a hang.
SECONDS = 600


def next_cut(at: Snapshot) -> Plan:
    return Plan((at.append(CUTS, [(at.transaction_version(CUTS) + 1, 0)]),))


@pytest.mark.parametrize(
    ("one", "other", "overlaps"),
    [
        (scope_of(CUTS), scope_of(CUTS), True),
        (scope_of(CUTS), scope_of(EPOCHS), False),
        (scope_of(CONSUMER_OFFSETS, "a/b"), scope_of(CONSUMER_OFFSETS, "a/b"), True),
        (scope_of(CONSUMER_OFFSETS, "a"), scope_of(CONSUMER_OFFSETS, "b"), False),
        (scope_of(CONSUMER_OFFSETS, "a"), scope_of(CONSUMER_OFFSETS, ALL_GROUPS), True),
    ],
)
def test_only_competing_writers_wait(one: str, other: str, overlaps: bool) -> None:
    for first_scope, second_scope in ((one, other), (other, one)):
        first, second = Ticket(9, "f", 20, ("progress", first_scope)), Ticket(10, "a", 20, (second_scope,))
        assert Ticket.parse(first.name) == first
        assert first_ahead(first, [second, first]) is None
        assert first_ahead(second, [second, first]) == (first if overlaps else None)


@pytest.mark.parametrize(("lost_seconds", "lease_seconds"), [(0.1, 20), (25, 50), (86_400, 600)])
def test_lease_covers_the_next_attempt_within_bounds(lost_seconds: float, lease_seconds: int) -> None:
    assert lease_after(lost_seconds) == lease_seconds


def test_slow_writer_wins_beside_a_busy_one(store: StoreTables, monkeypatch: pytest.MonkeyPatch) -> None:
    assert lost_beside_a_busy_writer(store, monkeypatch) == 1
    assert not list(Path(store.uri, TURNS_DIRECTORY).iterdir())


def test_ticket_of_a_killed_writer_expires(store: StoreTables) -> None:
    queue = TicketQueue(store.spark, store.uri)
    queue.join([scope_of(CUTS)], lease_seconds=0)
    assert [commit(store, next_cut).lost_races for _ in range(2)] == [1, 0]
    assert queue.tickets() == []


def test_other_tables_and_the_holder_of_the_lock_do_not_wait(store: StoreTables) -> None:
    TicketQueue(store.spark, store.uri).join([scope_of(CUTS)], SECONDS)
    assert commit(store, lambda at: Plan((at.append(EPOCHS, [(1, 0)]),)), attempts=1).wrote
    assert under_lock(store.spark, store.uri, lambda: commit(store, next_cut, attempts=1)).wrote
    with pytest.raises(CommitConflictError):
        commit(store, next_cut, attempts=1)
    assert len(TicketQueue(store.spark, store.uri).tickets()) == 1


def test_writers_commit_if_tickets_cannot_be_stored(store: StoreTables) -> None:
    Path(store.uri, TURNS_DIRECTORY).touch()
    stale = [next_cut(store.snapshot())]
    commit(store, next_cut)
    assert commit(store, lambda at: stale.pop() if stale else next_cut(at)).lost_races == 1


def test_appends_of_a_process_go_in_the_order_of_their_arrival(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "APPEND_WAIT_SECONDS", SECONDS)
    order = []

    def append(name: str) -> None:
        with append_turn(store), append_turn(store):
            order.append(name)

    with ThreadPoolExecutor(2) as pool:
        with append_turn(store):
            for waiting, name in enumerate("ab", 2):
                pool.submit(append, name)
                while len(turns._appending[store.uri]) < waiting:
                    time.sleep(0.01)
            order.append("first part")
        append("second part")
    assert order == ["first part", "a", "b", "second part"]


def test_frozen_append_delays_the_others_for_a_bounded_time(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "APPEND_WAIT_SECONDS", 0.01)

    def append() -> bool:
        with append_turn(store):
            return True

    with ThreadPoolExecutor(1) as pool, append_turn(store):
        assert pool.submit(append).result(SECONDS)


@pytest.mark.slow
def test_operations_append_in_a_turn_and_call_user_code_outside_it(harness, monkeypatch) -> None:
    store, seen = harness(), []
    write, answers = committing._write, StateSource.answers

    def note(event: str) -> None:
        seen.append((event, bool(turns._appending[store.store.uri])))

    def noted_write(tables, writes, committed):
        if writes[0].table is COMMITLOG:
            note("append")
        write(tables, writes, committed)

    monkeypatch.setattr(committing, "_write", noted_write)
    monkeypatch.setattr(StateSource, "answers", lambda *given: note("ask") or answers(*given))
    half = {"topic": "T", "transaction": True, "producer_group": "pg"}
    store.put(START_MS, {"topic": "T", "delay_level": 1}, half)
    context = Run("check_transactions", store.store.uri, START_MS + 60_000, quiet=True)
    assert deliver(context).delivered == 1
    assert check_transactions(context, checker={"*": lambda _: TransactionState.COMMIT}).committed == 1
    assert seen == [("append", True)] * 2 + [("ask", False), ("append", True)]
