"""End requests that the executors decide: equality with the driver's decisions, and other jobs between the appends."""

from functools import partial
from itertools import count
from pathlib import Path

import pytest

from commitlake import Store
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.transaction import end, half_rows, operation
from commitlake.pipelines.messaging.transaction.batch_locks import BatchLocks
from commitlake.pipelines.messaging.transaction.operation import check_transactions, end_transactions
from commitlake.pipelines.storage.log import backlog
from tests.harness import HALF, START_MS, raw
from tests.messaging.produce.puts import context_of
from tests.messaging.transaction.test_checkers import committed, half

pytestmark = pytest.mark.slow


def request(offset, state, **more):
    return {"producer_group": "pg", "physical_offset": offset, "state": state, **more}


def reported(store, later_ms, run):
    """Return the result of `run(context)`, and what it has logged."""
    context, lines = context_of(store, START_MS + later_ms), []
    context.info = context.warn = context.warn_once = lines.append
    return run(context).as_dict(), [line.replace(store.store.uri, "STORE") for line in lines]


def ended(store, *requests):
    return reported(store, 8_000, lambda context: end_transactions(context, store.input(*requests)))


def log_of(store):
    return [row.asDict() | {"append_id": None, "append_seq": None} for row in store.rows()]


def staged_files(store):
    return list(Path(store.store.path_of("_staging").removeprefix("file:")).glob("*"))


def after_staging(monkeypatch, meanwhile):
    """Call `meanwhile` once, when a backlog has been staged and none of its rows is appended yet."""
    count_rows, calls = backlog._count, count()

    def counted(*arguments):
        if not next(calls):
            meanwhile()
        return count_rows(*arguments)

    monkeypatch.setattr(backlog, "_count", counted)


@pytest.fixture
def two_per_append(monkeypatch):
    monkeypatch.setattr(operation, "plan_end", partial(end.plan_end, limit=2))


def test_executors_decide_as_the_driver_does(harness, monkeypatch):
    store = harness()
    imported = {"topic": HALF, "append_id": "import:0-9", "due_ms": START_MS}
    properties = raw(UNIQ_KEY="old", PGROUP="pg", REAL_TOPIC="T", REAL_QID=0)
    store.append({**imported, "properties": properties})
    store.write_floors(half=1)
    late = {**half("late"), "properties": {"CHECK_IMMUNITY_TIME_IN_SECONDS": "1"}}
    store.put(START_MS, half("checked"), half("ended"), late, half("a"), half("b"))
    old, checked, done, late, a, b = (row.physical_offset for row in store.rows())
    unsure = store.input({"unique_key": "checked", "state": "UNKNOWN"})
    check_transactions(context_of(store, START_MS + 7_000), outcomes=unsure, producer_group="pg")
    ended(store, request(done, "ROLLBACK"))
    requests = [
        request(b, "ROLLBACK", producer_group="other"),
        *(request(offset, "COMMIT") for offset in (b, old, checked, done, late, 7, None)),
        request(a, "ROLLBACK"),
        request(a, "COMMIT"),
        request(store.by_key("checked")[-1].physical_offset, "COMMIT"),
        request(done, "ROLLBACK"),
    ]
    few = store.copied("few")
    expected = ended(few, *requests)
    assert expected[0] == {"committed": 2, "rolled_back": 1, "refused": 7}
    monkeypatch.setattr(half_rows, "FEW_COPIES", 1)
    monkeypatch.setattr(end, "_REQUESTS_PER_GROUP", 4)
    assert ended(store, *requests) == expected
    assert log_of(store) == log_of(few)
    assert not staged_files(store)


def test_lease_taken_after_staging_stops_a_rollback(harness, monkeypatch, two_per_append):
    store = harness()
    store.job("put_messages", START_MS, "--input", store.input(half("a")), "--batch-id", "pay")
    store.put(START_MS, *map(half, "bcd"))
    a, *others = (row.physical_offset for row in store.rows())
    commits = [request(offset, "COMMIT") for offset in (*others, a)]
    with BatchLocks(context_of(store)) as locks:
        after_staging(monkeypatch, lambda: locks.acquire("pay", is_new=False))
        result, _ = ended(store, request(a, "ROLLBACK"), *commits)
    assert (result, committed(store)) == ({"committed": 4, "rolled_back": 0, "refused": 1}, list("bcda"))


@pytest.mark.parametrize(
    ("other", "bodies", "duplicates"),
    [(None, "abd", 2), ("rollback", "bcd", 1), ("put", "xab", 3)],
    ids=["alone", "first holder rolled back", "key taken"],
)
def test_unique_topic_accepts_each_key_once(harness, monkeypatch, two_per_append, other, bodies, duplicates):
    store = harness()
    keys = {"a": "k1", "b": "k2", "c": "k1", "d": "k3", "e": "held"}
    store.put(START_MS, *({**half(key), "body": body} for body, key in keys.items()))
    offsets = [row.physical_offset for row in store.rows()]
    Store(store.store.spark, store.store.uri).update_topic("T", unique_for="1h", now_ms=START_MS)
    store.put(START_MS, {"topic": "T", "unique_key": "held", "body": "held"})
    meanwhile = {
        None: lambda: None,
        "rollback": lambda: ended(store, request(offsets[0], "ROLLBACK")),
        "put": lambda: store.put(START_MS, {"topic": "T", "unique_key": "k3", "body": "x"}),
    }
    after_staging(monkeypatch, meanwhile[other])
    result, _ = ended(store, *(request(offset, "COMMIT") for offset in offsets))
    assert (committed(store), result["duplicates"]) == (["held", *bodies], duplicates)
    assert result["refused"] == (other == "rollback")


def test_oversized_commit_gets_no_marker(harness, monkeypatch):
    store = harness(mappedFileSizeCommitLog=4096)
    properties = raw(UNIQ_KEY="a", REAL_TOPIC="T" * 100, REAL_QID=0, PGROUP="pg")
    body = b"x" * (4096 - 8 - 91 - len(HALF) - len(properties))
    store.append({"topic": HALF, "properties": properties, "body": body, "due_ms": START_MS})
    monkeypatch.setattr(half_rows, "FEW_COPIES", 0)
    with pytest.raises(StoreError) as failure:
        ended(store, request(0, "COMMIT"))
    assert (failure.value.code, len(store.rows())) == ("RECORD_TOO_LARGE", 1)
