"""Queue locks: ownership, expiry, and runs that have lost their locks."""

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.spark_internals.process import is_gone, process_of
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.offsets.committed import (
    OffsetAdvance,
    plan_commit,
    plan_in_flight,
    plan_reset,
    read_in_flight,
    read_offsets,
)
from commitlake.pipelines.messaging.consume.operation import consume
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues import held as held_queues
from commitlake.pipelines.messaging.consume.queues.held import plan_lock, plan_unlock
from commitlake.pipelines.storage.encodings.waits import Wait
from commitlake.pipelines.storage.store import lease_renewal
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.leases import (
    LOCK_MS,
    MAX_CLOCK_SKEW_MS,
    QueueLock,
    forget_renewals,
    is_held,
    read_locks,
    renew,
    renewed_until,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import QUEUE_LOCKS
from tests.harness import START_MS, StoreHarness
from tests.prerequisites import needs_linux
from tests.storage.store.earlier_versions import forget_tables
from tests.stored import table_rows

FIRST, SECOND = ("T", 0), ("T", 1)
MINE = QueueLock("me", None, START_MS + LOCK_MS)


def lock(
    store: StoreTables, queues: list[Queue], mine: QueueLock, now_ms: int = START_MS
) -> tuple[list[Queue], list[Queue]]:
    """Return the queues that were locked, and those held by others."""
    plan: Callable[[Snapshot], Plan] = lambda at: plan_lock(  # noqa: E731
        at, "g", queues, mine, lambda each: is_held(store, each, now_ms)
    )
    result = commit(store, plan).result
    return result["held"], list(result["left"])


@pytest.mark.quick
@pytest.mark.parametrize(
    ("later_ms", "has_ended"),
    [
        (0, False),
        (LOCK_MS + MAX_CLOCK_SKEW_MS, False),  # by a clock that is a minute ahead its last minute has begun
        (LOCK_MS + MAX_CLOCK_SKEW_MS + 1, True),
        (-MAX_CLOCK_SKEW_MS, False),
        (-MAX_CLOCK_SKEW_MS - 1, True),  # its writer's clock was wrong: it may say any year
    ],
)
def test_lock_tolerates_a_minute_of_clock_skew(later_ms: int, has_ended: bool) -> None:
    assert MINE.has_ended(START_MS + later_ms) == has_ended


def test_queue_is_exclusive_until_unlocked_or_expired(store: StoreTables) -> None:
    assert lock(store, [FIRST], MINE) == ([FIRST], [])
    other = replace(MINE, holder="other")
    assert lock(store, [FIRST, SECOND], other) == ([SECOND], [FIRST])
    commit(store, lambda at: plan_unlock(at, "g", "me"))
    assert lock(store, [FIRST], other) == ([FIRST], [])
    late = START_MS + LOCK_MS + MAX_CLOCK_SKEW_MS + 1
    assert lock(store, [FIRST], replace(MINE, holder="third"), late - 1) == ([], [FIRST])
    # Renewed beside its reading, it ends later.
    renew(store, "other", START_MS + 2 * LOCK_MS)
    renew(store, "other", START_MS + 3 * LOCK_MS)
    assert lock(store, [FIRST], replace(MINE, holder="third"), late) == ([], [FIRST])
    assert lock(store, [FIRST], replace(MINE, holder="third"), late + 2 * LOCK_MS) == ([FIRST], [])
    forget_renewals(store, "other")
    commit(store, lambda at: plan_unlock(at, "g", "third"))
    # The lock of the second queue has ended, so that nobody keeps it.
    assert read_locks(store.snapshot(), "g") == {}
    assert read_locks(store.snapshot(), "another group") == {}


@needs_linux
def test_lock_ends_with_its_process(store: StoreTables) -> None:
    living = process_of(store.spark)
    assert living is not None
    assert not is_gone(living)
    ended = subprocess.Popen(["true"])
    ended.wait()
    space, *parts = living.rsplit("/", 4)
    python, jvm, dead = "/".join(parts[:2]), "/".join(parts[2:]), f"{ended.pid}/{parts[1]}"
    assert (is_gone(f"{space}/{python}/{dead}"), is_gone(f"{space}/{dead}/{jvm}")) == (False, False)
    assert is_gone(f"{space}/{dead}/{os.getpid()}/1"), "another process has its id by now"
    assert not is_gone(f"another machine/{dead}/{dead}")
    assert (is_gone(f"{space}/{dead}"), is_gone(f"{space}/{jvm}")) == (True, False), "leases of release 0.8"
    lock(store, [FIRST], replace(MINE, process=f"{space}/{python}/{dead}"))
    lock(store, [SECOND], replace(MINE, holder="dead", process=f"{space}/{dead}/{dead}"))
    assert lock(store, [FIRST, SECOND], replace(MINE, holder="third")) == ([SECOND], [FIRST])


def test_concurrent_lock_attempts_have_one_winner(store: StoreTables) -> None:
    taken: list[Any] = []

    def plan(at: Snapshot) -> Plan:
        planned = plan_lock(at, "g", [FIRST], MINE, lambda _: True)
        if not taken:
            taken.append(lock(store, [FIRST], replace(MINE, holder="faster")))
        return planned

    committed = commit(store, plan)
    assert (taken, committed.result["held"], committed.lost_races) == ([([FIRST], [])], [], 1)


def record(store: StoreTables, *reached: OffsetAdvance, now_ms: int = 1) -> dict[str, Any]:
    return commit(store, lambda at: plan_commit(at, "g", "", reached, now_ms)).result


def test_run_that_lost_its_queue_cannot_commit(store: StoreTables) -> None:
    record(store, OffsetAdvance(FIRST, 2, was=0, is_exclusive=True))
    record(store, OffsetAdvance(FIRST, 4, was=2, is_exclusive=True))
    # One that began to read at 0, and is slow.
    for reached in (2, 3, 5):
        slow = OffsetAdvance(FIRST, reached, was=0, is_exclusive=True, may_decrease=True)
        assert record(store, slow)["taken"] == [FIRST]
    assert record(store, OffsetAdvance(FIRST, 4, was=0, is_exclusive=True))["recorded"] == {FIRST: 4}
    # One of several that share the queues moves it on, never back.
    assert record(store, OffsetAdvance(FIRST, 3, was=0))["recorded"] == {FIRST: 4}
    assert record(store, OffsetAdvance(FIRST, 6, was=0))["recorded"] == {FIRST: 6}
    # Back from what was read, where that is what is there.
    assert record(store, OffsetAdvance(FIRST, 1, was=6, may_decrease=True))["recorded"] == {FIRST: 1}
    commit(store, lambda at: plan_reset(at, "g", {FIRST: 0}, 1))
    assert record(store, OffsetAdvance(FIRST, 3, was=1, is_exclusive=True))["reset"] == [FIRST]
    assert read_offsets(store.snapshot(), "g")[FIRST].next_offset == 0


def test_run_that_lost_its_queue_cannot_suspend_it(store: StoreTables) -> None:
    record(store, OffsetAdvance(FIRST, 4, was=0), OffsetAdvance(SECOND, 1, was=0))
    mine, lost = (
        OffsetAdvance(SECOND, 1, was=1, is_exclusive=True),
        OffsetAdvance(FIRST, 2, was=0, is_exclusive=True),
    )
    waits = {FIRST: (Wait(2, 1, START_MS),), SECOND: (Wait(1, 1, START_MS),)}
    commit(store, lambda at: plan_in_flight(at, "g", waits, [mine, lost]))
    assert read_in_flight(store.snapshot(), "g") == {SECOND: (Wait(1, 1, START_MS),)}


def test_broker_names_are_not_interpreted_as_sql(store: StoreTables) -> None:
    name, topics = "it's \\ a\ngroup", ["T') OR ('1' = '1", "T"]

    def plan_all(at: Snapshot, group: str, offset: int) -> Plan:
        locks = plan_lock(at, group, [(topics[0], offset)], MINE, lambda _: True)
        waits = plan_in_flight(at, group, {(topics[0], 0): (Wait(0, offset, START_MS),)}, [])
        offsets = plan_commit(
            at, group, "", [OffsetAdvance((topic, 0), offset) for topic in topics[:offset]], 1
        )
        return Plan((*locks.writes, *waits.writes, *offsets.writes))

    for group, offset in (("g", 2), (name, 2), (name, 1), (name, 3)):
        commit(store, lambda at: plan_all(at, group, offset))  # noqa: B023
    at = store.snapshot()
    for group, offset in (("g", 2), (name, 3)):
        found = {queue: each.next_offset for queue, each in read_offsets(at, group).items()}
        assert found == {(topic, 0): offset for topic in topics}
    assert read_in_flight(at, name) == {(topics[0], 0): (Wait(0, 3, START_MS),)}
    assert set(read_locks(at, name)) == {(topics[0], 3)}


LISTENER = """
import json, time
from pathlib import Path
from commitlake.pipelines.messaging.consume import ConsumeStatus

DIRECTORY = Path({directory!r})

def note(who, message):
    with open(DIRECTORY / "handed", "a") as file:
        file.write(json.dumps([who, message.queue_id, message.queue_offset]) + "\\n")
    return ConsumeStatus.SUCCESS

def slow(message):
    answer = note("slow", message)
    while (DIRECTORY / "hold").exists():
        time.sleep(0.02)
    return answer

def fast(message):
    return note("fast", message)
"""


class Two:
    """A group with one run whose listener blocks while the file `hold` exists, and other concurrent runs."""

    def __init__(self, store: StoreHarness, directory: Path) -> None:
        self.store, self.directory = store, directory
        (directory / "listener_of_two.py").write_text(LISTENER.format(directory=str(directory)))
        self.result: dict[str, Any] = {}

    def fill(self, *queues: int) -> None:
        self.store.fill(START_MS, *[{"topic": "T", "queue_id": queue} for queue in queues])

    def run(self, listener: str = "fast", now: int = START_MS, *more: str) -> tuple[dict[str, Any], str]:
        arguments = ("--group", "g", "--topic", "T", "--listener", f"listener_of_two:{listener}", *more)
        run = self.store.commitlake("consume", "--store", self.store.store.uri, "--now", now, *arguments)
        assert run.exit_status == 0, run.stderr
        return run.result, run.stderr

    def begin(self, orderly: bool) -> threading.Thread:
        """Start the slow run in a thread, and wait for its first message."""
        (self.directory / "hold").touch()
        run = Run("consume", self.store.store.uri, START_MS, quiet=True)

        def work() -> None:
            self.result = consume(
                run, group="g", topic="T", listener="listener_of_two:slow", orderly=orderly
            ).as_dict()

        thread = threading.Thread(target=work)
        thread.start()
        while not (self.directory / "handed").exists():
            assert thread.is_alive()
        return thread

    def end(self, thread: threading.Thread) -> None:
        (self.directory / "hold").unlink()
        thread.join()

    def handed(self) -> list[list[Any]]:
        return [json.loads(line) for line in (self.directory / "handed").read_text().splitlines()]

    def offsets(self) -> dict[int, int]:
        rows = (row for row in table_rows(self.store.store, "consumer_offsets") if row.topic == "T")
        return {row.queue_id: row.next_offset for row in rows if row.next_offset}


@pytest.fixture
def two(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Two]:
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(__import__("sys").modules, "listener_of_two", raising=False)
    yield Two(harness(), tmp_path)
    (tmp_path / "hold").unlink(missing_ok=True)  # or a failed test's listener would keep its task slot


@pytest.mark.slow
@pytest.mark.parametrize("orderly", [True, pytest.param(False, marks=pytest.mark.nightly)])
def test_second_run_reads_only_unlocked_queues(two: Two, orderly: bool) -> None:
    two.fill(0, 0)
    thread = two.begin(orderly)
    two.fill(0, 0, 1)
    result, said = two.run("fast", START_MS, *(["--orderly"] if orderly else []))
    assert (result["consumed"], result["queues_left"]) == (1, 1)
    assert "Skipping queue 0 of T" in said
    two.end(thread)
    assert (two.result["consumed"], two.offsets()) == (2, {0: 2, 1: 1})
    assert table_rows(two.store.store, "queue_locks") == []
    result, _ = two.run()
    assert (result["consumed"], result["queues_left"], two.offsets()) == (2, 0, {0: 4, 1: 1})
    of_queue = [offset for _, queue_id, offset in two.handed() if queue_id == 0]
    assert of_queue == [0, 1, 2, 3]


@pytest.mark.slow
def test_commit_is_rejected_after_a_lock_takeover(two: Two) -> None:
    two.fill(0, 0)
    thread = two.begin(orderly=True)
    two.fill(0, 0)
    later = START_MS + 10 * LOCK_MS  # beyond any renewal, however slowly the test runs
    result, _ = two.run("fast", later, "--orderly")
    assert (result["consumed"], two.offsets()) == (4, {0: 4})
    two.end(thread)
    assert two.offsets() == {0: 4}
    result, _ = two.run("fast", later)
    assert result["consumed"] == 0


@pytest.mark.slow
def test_locks_are_renewed_while_a_run_reads(two: Two, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_renewal, "RENEWED_AFTER_SECONDS", 0.2)
    two.fill(0, 0)
    thread = two.begin(orderly=True)
    [lock] = table_rows(two.store.store, "queue_locks")
    deadline = time.monotonic() + 60
    # It is held by the renewal alone: the lock itself has ended by the clock of the second run.
    while (renewed_until(two.store.store, lock.holder) or 0) < lock.expires_ms + 1_000:
        assert time.monotonic() < deadline
        time.sleep(0.1)
    result, said = two.run("fast", lock.expires_ms + MAX_CLOCK_SKEW_MS + 500, "--orderly")
    assert (result["consumed"], result["queues_left"]) == (0, 1), said
    two.end(thread)
    assert (two.result["consumed"], two.offsets()) == (2, {0: 2})


@pytest.mark.slow
def test_delivery_stops_when_unrenewed_locks_expire(two: Two, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, has_failed = SimpleNamespace(monotonic=lambda: 0), threading.Event()

    def fails(store: StoreTables, holder: str, until_ms: int) -> None:
        if until_ms > START_MS + LOCK_MS:
            has_failed.set()
        raise OSError("no space left")

    two.fill(0, 0, 0)
    with monkeypatch.context() as slow:
        slow.setattr(lease_renewal, "RENEWED_AFTER_SECONDS", 0.1)
        slow.setattr(held_queues, "time", clock)
        slow.setattr(lease_renewal, "renew", fails)
        slow.setattr(pacing, "FIRST_ENTRIES", 1)
        thread = two.begin(orderly=True)
        clock.monotonic = lambda: LOCK_MS / 2_000
        has_failed.wait(60)
        clock.monotonic = lambda: LOCK_MS / 1_000
        two.end(thread)
    assert has_failed.is_set()
    # Another run may have it by now, so what was read after the end is not recorded either.
    assert (two.handed(), two.offsets()) == ([["slow", 0, 0]], {})
    two.run("fast", START_MS, "--orderly")
    assert two.handed()[1:] == [["fast", 0, offset] for offset in range(3)]


@pytest.mark.slow
def test_clients_with_separate_queues_do_not_block_each_other(two: Two) -> None:
    two.fill(0, 3)
    thread = two.begin(orderly=False)
    result, _ = two.run("fast", START_MS, "--clients", "a,b", "--client-id", "b")
    assert (result["consumed"], result["queues_left"]) == (1, 0)
    two.end(thread)


@pytest.mark.slow
def test_lock_table_is_created_in_an_older_store(two: Two) -> None:
    forget_tables(two.store.store, QUEUE_LOCKS.generation)
    two.fill(0)
    assert two.run()[0]["consumed"] == 1
    assert table_rows(two.store.store, "queue_locks") == []
