"""Checks, rollbacks and other puts while a put runs its local transactions, is paused, or was killed."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.produce.operation import put_messages
from commitlake.pipelines.messaging.transaction import TransactionState, batch_locks, local, operation
from commitlake.pipelines.messaging.transaction.batch_locks import BatchLocks
from commitlake.pipelines.messaging.transaction.operation import check_transactions, end_transactions
from commitlake.pipelines.messaging.transaction.state_source import StateSource
from commitlake.pipelines.storage.store import lease_renewal
from commitlake.pipelines.storage.store.leases import LOCK_MS, MAX_CLOCK_SKEW_MS
from tests.harness import START_MS, StoreHarness
from tests.messaging.produce.puts import context_of
from tests.messaging.transaction.test_checkers import committed, half
from tests.stored import table_rows

pytestmark = pytest.mark.slow

HONOURED_MS = LOCK_MS + MAX_CLOCK_SKEW_MS


class Billing:
    """A producer that books payments in a ledger. The leases follow a clock that only the test advances."""

    def __init__(self, store: StoreHarness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store, self.warnings, self.is_waiting = store, list[str](), threading.Event()
        self.ledger, elapsed = store.directory / "ledger", store.directory / "elapsed"
        self.ledger.touch()
        elapsed.touch()

        def advance(by_ms):
            with elapsed.open("a") as steps:
                steps.write(f"{by_ms}\n")

        self.advance = advance
        monkeypatch.setattr(
            batch_locks, "system_time_ms", lambda: START_MS + sum(map(int, elapsed.read_text().split()))
        )
        monkeypatch.setattr(lease_renewal, "RENEWED_AFTER_SECONDS", 3_600)

    @property
    def booked(self):
        return self.ledger.read_text().split()

    def context(self, later_ms=0):
        context = context_of(self.store, START_MS + later_ms)
        context.warn = self.warnings.append
        context.info = lambda text: text.startswith("waiting for") and self.is_waiting.set()
        return context

    def put(self, source, *, stops_at=None, takes_ms=0, state=TransactionState.COMMIT):
        ledger, advance = self.ledger, self.advance
        reached, resumed = self.store.directory / "reached", self.store.directory / "resumed"

        def execute(message):
            if message.unique_key == stops_at:
                reached.touch()
                while not resumed.exists():
                    time.sleep(0.02)
            advance(takes_ms)
            with ledger.open("a") as lines:
                lines.write(f"{message.unique_key}\n")
            return TransactionState.UNKNOWN if message.unique_key == "unsure" else state

        result = put_messages(self.context(), source, batch_id="pay", local_transaction=execute)
        return result.committed, result.rolled_back, result.refused, result.unknown

    @contextmanager
    def put_stopped_at(self, key, source) -> Iterator[tuple[Future, ThreadPoolExecutor]]:
        """Run a put that stays in the local transaction of `key` until the block ends."""
        with ThreadPoolExecutor() as threads:
            put = threads.submit(self.put, source, stops_at=key)
            try:
                while not (self.store.directory / "reached").exists():
                    assert not put.done(), put.result()
                    time.sleep(0.02)
                yield put, threads
            finally:
                (self.store.directory / "resumed").touch()

    def check(self, later_ms=7_000):
        ledger = self.ledger

        def check(message):
            is_booked = message.unique_key in ledger.read_text().split()
            return TransactionState.COMMIT if is_booked else TransactionState.ROLLBACK

        result = check_transactions(self.context(later_ms), checker=check, producer_group="pg")
        return result.checked, result.committed, result.rolled_back

    def roll_back(self, key):
        offset = self.store.by_key(key)[0].physical_offset
        request = {"producer_group": "pg", "physical_offset": offset, "state": "ROLLBACK"}
        result = end_transactions(self.context(), self.store.input(request))
        return result.rolled_back, result.refused


@pytest.fixture
def billing(harness, monkeypatch) -> Billing:
    return Billing(harness(), monkeypatch)


def test_running_put_keeps_its_messages_from_checks_and_rollbacks(billing):
    store = billing.store
    store.put(START_MS, half("before"))
    with billing.put_stopped_at("b", store.input(*map(half, ("unsure", "b", "c")))) as (put, _):
        store.put(START_MS, half("after"))
        assert billing.check() == (2, 0, 2)
        assert billing.roll_back("c") == (0, 1)
    assert (put.result(), billing.warnings) == ((2, 0, 0, 1), [])
    assert table_rows(store.store, "queue_locks") == []
    assert billing.check(8_000) == (1, 1, 0)
    assert sorted(committed(store)) == sorted(billing.booked) == ["b", "c", "unsure"]


def test_second_copy_of_a_put_waits_for_the_first(billing):
    source = billing.store.input(*map(half, "ab"))
    with billing.put_stopped_at("a", source) as (first, threads):
        second = threads.submit(billing.put, source)
        while not billing.is_waiting.wait(0.02):
            assert not second.done(), second.result()
    assert (first.result(), second.result()) == ((2, 0, 0, 0), (0, 0, 0, 0))
    assert committed(billing.store) == billing.booked == ["a", "b"]


def test_paused_put_starts_no_transaction_that_was_rolled_back(billing):
    source = billing.store.input(*map(half, ("pay-a", "pay-b", "pay-c", "pay-d")))
    with billing.put_stopped_at("pay-b", source) as (put, _):
        billing.advance(HONOURED_MS + 1)
        assert billing.check() == (4, 1, 3)
    assert put.result() == (1, 2, 1, 0)
    assert (committed(billing.store), billing.booked) == (["pay-a"], ["pay-a", "pay-b"])
    refused, not_run = billing.warnings
    assert ("pay-b" in refused, "pay-c, pay-d" in not_run) == (True, True)


def test_long_put_commits_in_slices_despite_immunity(billing):
    immune = {"born_timestamp": START_MS - 60_000, "properties": {"CHECK_IMMUNITY_TIME_IN_SECONDS": "10"}}
    source = billing.store.input(*({**half(key), **immune} for key in "abcde"))
    assert (billing.put(source, takes_ms=LOCK_MS // 2), billing.warnings) == ((5, 0, 0, 0), [])
    rows = [row for row in billing.store.rows() if row.topic == "T"]
    assert [bytes(row.body).decode() for row in rows] == billing.booked == list("abcde")
    assert len({row.append_seq for row in rows}) == 3
    billing.store.assert_log_invariants()


def test_put_runs_although_reading_its_messages_outlasts_a_lease(billing, monkeypatch):
    open_halves, call_for_states, locks = local._BatchRun.open_halves, local.call_for_states, []
    checkpoint = type(billing.store.store.commitlog).localCheckpoint

    def read_slowly():
        for _ in range(3):
            billing.advance(LOCK_MS // 2)
            locks[0].renewal.renew()

    def checkpointed(rows):
        read_slowly()
        read.append(checkpoint(rows))
        return read[-1]

    def call(context, halves, *arguments, **options):
        if not any(halves is each for each in read):
            read_slowly()
        return call_for_states(context, halves, *arguments, **options)

    read = []
    monkeypatch.setattr(
        local._BatchRun, "open_halves", lambda run: locks.append(run._locks) or open_halves(run)
    )
    monkeypatch.setattr(type(billing.store.store.commitlog), "localCheckpoint", checkpointed)
    monkeypatch.setattr(local, "call_for_states", call)
    assert (billing.put(billing.store.input(half("a"))), billing.booked) == ((1, 0, 0, 0), ["a"])


def test_put_fails_if_no_transaction_can_start_in_time(billing, monkeypatch):
    call_for_states = local.call_for_states

    def late(*arguments, **options):
        billing.advance(LOCK_MS)
        return call_for_states(*arguments, **options)

    monkeypatch.setattr(local, "call_for_states", late)
    monkeypatch.setattr(local, "MAX_IDLE_SLICES", 2)
    with pytest.raises(StoreError) as failure:
        billing.put(billing.store.input(half("a")))
    assert (failure.value.code, billing.booked) == ("BATCH_LOCK_EXPIRED", [])


def test_messages_of_a_put_killed_on_another_machine_are_checked(billing, monkeypatch):
    monkeypatch.setattr(batch_locks, "process_of", lambda _: None)
    source, killed = billing.store.input(half("pay-a")), BatchLocks(billing.context())
    killed.reserve("pay")
    put_messages(billing.context(), source, batch_id="pay")
    billing.advance(20_000)
    killed.renewal.renew()
    billing.advance(HONOURED_MS)
    assert billing.check(3_600_000) == (0, 0, 0)
    billing.advance(1)
    assert billing.check(3_600_000) == (1, 0, 1)
    assert (billing.put(source), billing.booked) == ((0, 0, 0, 0), [])
    (not_run,) = billing.warnings
    assert "pay-a" in not_run


def test_rollback_decided_before_a_repeated_put_is_not_applied(billing, monkeypatch):
    source = billing.store.input(half("a"))
    put_messages(billing.context(), source, batch_id="pay")
    answers, plan_end = StateSource.answers, operation.plan_end

    def before_a_whole_put(*arguments):
        stale = answers(*arguments)
        assert billing.put(source, state=TransactionState.UNKNOWN) == (0, 0, 0, 1)
        return stale

    with monkeypatch.context() as patch:
        patch.setattr(StateSource, "answers", before_a_whole_put)
        assert billing.check() == (1, 0, 0)

    def overtaken(locks, *arguments, **options):
        plan = plan_end(*arguments, **options)
        locks.acquire("pay", is_new=False)
        return plan

    with monkeypatch.context() as patch, BatchLocks(billing.context()) as locks:
        patch.setattr(operation, "plan_end", partial(overtaken, locks))
        assert billing.roll_back("a") == (0, 1)
    assert billing.check(60_000) == (1, 1, 0)
