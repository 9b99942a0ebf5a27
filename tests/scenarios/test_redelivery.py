"""Killed and racing deliveries, retries, redrives and checks keep every invariant."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from commitlake.pipelines.messaging.delay import operation as delivery
from tests.conftest import PROJECT
from tests.harness import DISCARDED, OP, START_MS, StoreHarness, raw
from tests.races import in_threads
from tests.scenarios.aborts import abort_at
from tests.scenarios.processes import Moment, end, start

# A backlog's appends are about equal, so each has four messages only if their number is a multiple of four.
KEPT_WAITING = 32
# Each command's planner, and the module that calls it.
PLANNERS = {
    "deliver": ("delay.operation", "plan_deliver"),
    "send_back": ("retry.operation", "plan_send_back"),
    "redrive": ("retry.redrive_operation", "plan_redrive"),
    "end_transactions": ("transaction.operation", "plan_end"),
}


def abort_at_each_moment(store: StoreHarness, job: str, now: int, *arguments: object) -> None:
    """Abort three runs of a job: before, during and after their first append, which handles four messages."""
    name, planner = PLANNERS[job]
    module, log = import_module(f"commitlake.pipelines.messaging.{name}"), Path(store.store.uri, "commitlog")
    with patch.object(module, planner, partial(getattr(module, planner), limit=4)):
        for moment in Moment:
            abort_at(moment, log, job, "--store", store.store.uri, "--now", now, *arguments)


def fill(store: StoreHarness) -> None:
    store.put(
        START_MS,
        *[
            {"topic": f"T{n % 3}", "unique_key": f"k{n}", "delay_level": 1 + n % 4}
            for n in range(KEPT_WAITING)
        ],
    )


def delivered(store: StoreHarness) -> list[int]:
    return [row.source_offset for row in store.rows() if row.purpose == "deliver"]


@pytest.mark.slow
def test_killed_deliver_delivers_each_message_once(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    fill(store)
    abort_at_each_moment(store, "deliver", START_MS + 30_000)
    assert len(delivered(store)) == 4
    store.deliver(START_MS + 30_000)
    assert sorted(delivered(store)) == sorted(set(delivered(store)))
    assert len(delivered(store)) == KEPT_WAITING
    assert store.deliver(START_MS + 40_000)["delivered"] == 0
    store.store.spark.sql(f"DELETE FROM delta.`{store.store.uri}/progress`")  # it is only a cache
    assert store.deliver(START_MS + 60_000)["delivered"] == 0
    store.assert_log_invariants()


@pytest.mark.slow
def test_concurrent_send_backs_count_each_failure_once(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    rows = store.append(*[{"reconsume_times": n % 2 * 16} for n in range(6)])
    path = store.input(*[{"physical_offset": row.physical_offset} for row in rows])
    store.job("topics", START_MS, "create-group", "g")

    def once() -> dict[str, int]:
        from commitlake.jobs.launch.run import Run
        from commitlake.pipelines.messaging.retry.operation import send_back

        return send_back(
            Run("send_back", store.store.uri, START_MS, quiet=True), str(path), group="g"
        ).as_dict()

    results = in_threads(once, once)
    assert sum(result["sent_back"] for result in results) == 3
    assert sum(result["dead_lettered"] for result in results) == 3
    assert sum(result["already"] for result in results) == 6
    store.assert_log_invariants()


def counted(store: StoreHarness, *columns: str) -> Counter[object]:
    return Counter(tuple(row[name] for name in columns) for row in store.rows())


@pytest.mark.nightly
def test_killed_send_back_retries_each_failure_once(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    rows = store.append(*[{"reconsume_times": n % 2 * 16} for n in range(20)])
    path = store.input(*[{"physical_offset": row.physical_offset} for row in rows])
    store.job("topics", START_MS, "create-group", "g")
    arguments = ("--group", "g", "--input", path)
    abort_at_each_moment(store, "send_back", START_MS, *arguments)
    again = store.job("send_back", START_MS, *arguments).result
    assert (again["sent_back"] + again["dead_lettered"], again["already"]) == (16, 4)
    assert counted(store, "purpose") == {(None,): 20, ("retry",): 10, ("dead_letter",): 10}
    assert store.job("send_back", START_MS, *arguments).result["already"] == 20
    store.assert_log_invariants()


@pytest.mark.nightly
def test_killed_redrive_redrives_each_dead_letter_once(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    store.append(*[{"topic": "%DLQ%g", "properties": raw(RETRY_TOPIC=f"T{n % 2}")} for n in range(20)])
    arguments = ("--where", "topic = '%DLQ%g'", "--redrive-id", "r1")
    abort_at_each_moment(store, "redrive", START_MS, *arguments)
    again = store.job("redrive", START_MS, *arguments).result
    assert (again["matched"], again["redriven"], again["already"]) == (20, 16, 4)
    assert counted(store, "topic", "claim") == {
        ("%DLQ%g", None): 20,
        ("%RETRY%g", "redrive:r1"): 20,
    }
    assert store.job("redrive", START_MS, *arguments).result["already"] == 20
    store.assert_log_invariants()


@pytest.mark.nightly
def test_killed_check_ends_each_transaction_once(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness(transactionCheckMax="2")
    states = ("COMMIT", "ROLLBACK", "UNKNOWN")
    store.put(
        START_MS,
        *[
            {
                "topic": "T",
                "unique_key": f"k{n}",
                "transaction": True,
                "producer_group": "pg",
                "born_timestamp": START_MS,
            }
            for n in range(12)
        ],
    )
    path = store.input(*[{"unique_key": f"k{n}", "state": states[n % 3]} for n in range(12)])
    command = (
        "check_transactions",
        "--store",
        store.store.uri,
        "--now",
        START_MS + 30_000,
        "--producer-group",
        "*",
        "--outcomes",
        path,
    )
    for moment in Moment:
        abort_at(moment, Path(store.store.uri, "commitlog"), *command)
    # The last run has ended eight transactions, and counted no UNKNOWN answer.
    assert counted(store, "purpose") == {(None,): 12, ("commit",): 8, ("rollback",): 4}
    for tick in range(2, 6):
        store.job("check_transactions", START_MS + tick * 30_000, "--producer-group", "*", "--outcomes", path)
    last = store.job(
        "check_transactions", START_MS + 200_000, "--producer-group", "*", "--outcomes", path
    ).result
    assert (last["checked"], last["discarded"]) == (0, 0)
    by_purpose = counted(store, "topic", "purpose")
    assert by_purpose["T", "commit"] == by_purpose[OP, "commit"] == by_purpose[OP, "rollback"] == 4
    assert by_purpose[DISCARDED, "discard"] == 4
    store.assert_log_invariants()


@pytest.mark.nightly
def test_stalled_deliver_repeats_no_delivery(harness: Callable[..., StoreHarness]) -> None:
    store, plan_deliver = harness(), delivery.plan_deliver
    fill(store)

    def stall_after_planning(*arguments: Any) -> Any:
        plan = plan_deliver(*arguments)
        if delivery.plan_deliver is plan_deliver:  # the run plans again after its conflict
            return plan
        delivery.plan_deliver = plan_deliver
        assert store.deliver(START_MS + 2_000)["delivered"] == 8
        store.put(START_MS + 3_000, {"topic": "T9"})
        assert store.deliver(START_MS + 9_000)["delivered"] == 8
        return plan

    with patch.object(delivery, "plan_deliver", stall_after_planning):
        assert store.deliver(START_MS + 30_000)["delivered"] == KEPT_WAITING - 16
    assert len(delivered(store)) == len(set(delivered(store))) == KEPT_WAITING
    assert store.deliver(START_MS + 60_000)["delivered"] == 0
    store.assert_log_invariants()


# Every task that writes rows of the log fails once, when it has given some of its rows.
FIRST_ATTEMPTS_FAIL = """
from commitlake.pipelines.messaging.delay import deliver
from commitlake.pipelines.storage.store.snapshot import Snapshot
deliver.FEW_COPIES = 1  # the driver would write so few messages itself
append = Snapshot.append
def first_attempt_fails(batches):
    from pyspark import TaskContext
    for batch in batches:
        yield batch
        if TaskContext.get().attemptNumber() == 0:
            raise OSError("the executor is gone")
def flaky(at, table, rows, *more, **named):
    if table.name == "commitlog":
        rows = rows.mapInArrow(first_attempt_fails, rows.schema)
    return append(at, table, rows, *more, **named)
Snapshot.append = flaky
"""
# Runs a command before the process's own, in the same JVM.
RUN_FIRST = """
from commitlake.jobs.launch.cli import run
try:
    run({arguments!r})
except SystemExit as ended:
    assert ended.code == 0
"""


@pytest.mark.nightly
def test_retried_spark_tasks_write_their_rows_once(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = (PROJECT / "spark-conf" / "test.conf").read_text()
    assert "local[2]" in settings
    (tmp_path / "tries-again.conf").write_text(settings.replace("local[2]", "local[2,3]"))
    monkeypatch.setenv("COMMITLAKE_SPARK_CONF", str(tmp_path / "tries-again.conf"))
    store = harness()
    messages = store.input(
        *[{"topic": f"T{n % 3}", "body": "b", "delay_level": 1 + n % 4} for n in range(KEPT_WAITING)]
    )
    at = ("--store", store.store.uri)
    put = RUN_FIRST.format(arguments=["put_messages", *at, "--now", str(START_MS), "--input", str(messages)])
    status, said = end(start("deliver", *at, "--now", START_MS + 60_000, before=FIRST_ATTEMPTS_FAIL + put))
    assert status == 0, said
    assert counted(store, "purpose") == {(None,): KEPT_WAITING, ("deliver",): KEPT_WAITING}
    assert len(set(delivered(store))) == KEPT_WAITING
    store.assert_log_invariants()
