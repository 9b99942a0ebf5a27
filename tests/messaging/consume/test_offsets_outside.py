"""Offsets outside their queue's range, and retries in queues that their topic lacks."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.messaging.consume.offsets.committed import OffsetAdvance, plan_commit
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.leases import MAX_CLOCK_SKEW_MS
from commitlake.pipelines.storage.store.log_offsets import bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS, FLOORS, Table
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.messaging.consume.test_consume import consume, fill, offsets
from tests.stored import table_rows

YEAR_MS = 365 * 86_400_000


@pytest.fixture
def listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Listeners:
    return Listeners(tmp_path, monkeypatch)


def record(store: StoreHarness, offset: int, group: str = "g") -> None:
    """Record an offset as an import does."""
    commit(store.store, lambda at: plan_advance_offsets(at, {(group, "T", 0): offset}, START_MS))


def lags(store: StoreHarness) -> list[Any]:
    by_view = [
        row.lag for row in store.store.consumer_progress.where("topic = 'T' AND queue_id = 0").collect()
    ]
    status = store.job("query", START_MS, "consumer-status", "--group", "g", "--output", "json")
    return [*by_view, *[line for line in status.lines if '"lag": -' in line]]


@pytest.mark.slow
def test_offset_beyond_the_end_of_its_queue_becomes_the_end(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "a", "b", "c")  # queue 0: a c
    record(store, 5)
    assert lags(store) == [0]
    given = ("--group", "g", "--topic", "T", "--listener", listeners.name("accept"))
    run = store.job("consume", START_MS, *given)
    assert "g is at offset 5 of queue 0 of T, which ends at 2" in run.stderr
    assert (run.result["consumed"], offsets(store)["T", 0]) == (1, 2)
    listeners.handed()
    fill(store, "d")
    run = store.job("consume", START_MS, *given)
    assert (run.result["consumed"], "warning" in run.stderr) == (1, False)
    assert listeners.handed() == [["T", 0, 2, "d", 0]]


def test_imported_offset_ahead_of_its_messages_is_kept(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "a")
    record(store, 5)
    rows = store.store.spark.createDataFrame([("dispatch", 1_000_000)], FLOORS.columns)
    commit(store.store, lambda at: Plan((at.replace(FLOORS, rows),)))
    consume(store, START_MS, listeners.name("accept"))
    assert offsets(store)["T", 0] == 5


@pytest.mark.nightly
def test_offset_before_the_first_message_becomes_the_first(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "a", "b", "c", "d", "e", "f")
    record(store, 1)

    def plan(at: Snapshot) -> Plan:
        log_offsets = read_log_offsets(at)
        log_offsets.min_queue_offsets["T", 0] = 2  # type: ignore[index]
        return Plan((bounds_write(at, log_offsets),))

    commit(store.store, plan)
    given = ("--group", "g", "--topic", "T", "--listener", listeners.name("accept"))
    run = store.job("consume", START_MS, *given)
    said = "g is at offset 1 of queue 0 of T, which begins at 2: 1 message"
    assert said in run.stderr
    assert [entry[1:3] for entry in listeners.handed() if entry[1] == 0] == [[0, 2]]
    assert offsets(store)["T", 0] == 3


@pytest.mark.slow
def test_reset_is_clamped_to_the_queue_range(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    fill(store, "a", "b", "c")
    reset = ("--group", "g", "--topic", "T", "--queue-id", 0, "--to-offset")
    for outside in (-1, 4):
        run = store.job("reset_offsets", START_MS, *reset, outside, exit_status=2)
        assert f"--to-offset is {outside}, but queue 0 of T has offsets 0 to 2" in run.stderr
    for asked, becomes in ((0, 0), (2, 2), (3, 2)):
        store.job("reset_offsets", START_MS, *reset, asked)
        assert offsets(store)["T", 0] == becomes


@pytest.mark.slow
def test_future_clock_does_not_suspend_an_orderly_queue(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    store.fill(START_MS, {"topic": "T", "queue_id": 0, "body": "stuck"})
    orderly = (listeners.name("in_order"), "--orderly")
    consume(store, START_MS + YEAR_MS, *orderly, failed=1)
    consume(store, START_MS, *orderly, failed=1)
    # A clock as far ahead as clocks may be has it wait as long, and no longer.
    consume(store, START_MS + 1_000 + MAX_CLOCK_SKEW_MS, *orderly, consumed=1)
    assert offsets(store)["T", 0] == 1


def test_retries_are_read_from_every_queue_that_has_some(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    store.job("topics", START_MS, "create", "T")
    store.append(*[{"topic": "%RETRY%g", "queue_id": queue} for queue in (0, 5, 7)])
    store.job("dispatch", START_MS)
    store.job("topics", START_MS, "create", "%RETRY%g", "--queues", 1)
    consume(store, START_MS, listeners.name("accept"), consumed=3)
    assert sorted(entry[1] for entry in listeners.handed()) == [0, 5, 7]


def ids_of_commits(store: StoreTables, table: Table) -> list[str]:
    """Return the transaction application ids of a table's commits, in order."""
    commits = sorted(Path(store.path(table), "_delta_log").glob("*.json"))
    actions = [json.loads(line) for path in commits for line in path.read_text().splitlines()]
    return [action["txn"]["appId"] for action in actions if "txn" in action]


@pytest.mark.slow
def test_imports_version_all_groups_and_consumers_their_own(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "a", "b", "c")
    record(store, 1, "h")
    consume(store, START_MS, listeners.name("accept"), consumed=3)
    store.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-offset", 0)
    found = ids_of_commits(store.store, CONSUMER_OFFSETS)
    assert (found[0], set(found[1:])) == ("consumer_offsets:*", {"consumer_offsets:g"})


@pytest.mark.parametrize("is_old", [False, True])
def test_import_and_consumer_replan_after_an_offset_conflict(
    harness: Callable[..., StoreHarness], is_old: bool
) -> None:
    store = harness().store
    other = ("T", 1)
    if is_old:  # an import of version 0.1 numbered by the table
        rows = store.spark.createDataFrame([("g", "T", 0, "", 2, 0, START_MS)], CONSUMER_OFFSETS.columns)
        writer = rows.write.format("delta").mode("append").option("txnAppId", "consumer_offsets")
        writer.option("txnVersion", 0).save(store.path(CONSUMER_OFFSETS))

    def beside(plan: Callable[[Snapshot], Plan], rival: Callable[[Snapshot], Plan]) -> int:
        """Commit a plan after another writer has overtaken it."""
        rivals = iter([rival])

        def planned_late(at: Snapshot) -> Plan:
            planned = plan(at)
            for each in rivals:
                commit(store, each)
            return planned

        return commit(store, planned_late).lost_races

    def consumer(at: Snapshot) -> Plan:
        return plan_commit(at, "g", "", [OffsetAdvance(other, 7)], START_MS)

    def importer(at: Snapshot) -> Plan:
        return plan_advance_offsets(at, {("g", "T", 0): 4, ("g", *other): 3}, START_MS)

    assert beside(importer, consumer) == 1
    found = {(row.topic, row.queue_id): row.next_offset for row in table_rows(store, "consumer_offsets")}
    assert found == {("T", 0): 4, other: 7}
    assert beside(lambda at: plan_commit(at, "g", "", [OffsetAdvance(other, 9)], START_MS), lambda at: plan_advance_offsets(
        at, {("g", "T", 0): 5}, START_MS
    )) == 1  # fmt: skip
    found = {(row.topic, row.queue_id): row.next_offset for row in table_rows(store, "consumer_offsets")}
    assert found == {("T", 0): 5, other: 9}
