"""Erasure after a kill, during other jobs and across a failover."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from commitlake import BadInput, Store
from commitlake.pipelines.maintenance.erase import (
    apply,
    file_search,
    journal,
    optimize_output,
    rewrite,
    row_set,
)
from commitlake.pipelines.maintenance.erase.journal import GRACE_MS
from commitlake.pipelines.maintenance.erase.purge import delete_old_files
from commitlake.pipelines.maintenance.maintain import compact_log
from commitlake.pipelines.messaging.delay.deliver import plan_deliver
from commitlake.pipelines.monitoring.execution.history import record_run
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.harness import START_MS, StoreHarness
from tests.maintenance.erase.scan import REJECT, files_with
from tests.races import killed_at
from tests.reading.query.test_topic_stream import drain
from tests.replication.replicate.failures import fail_over

pytestmark = pytest.mark.slow

MARKER = "zqalice"
ALICE, BOB = ({"topic": "T", "queue_id": 0, "body": name, "keys": name} for name in (MARKER, "bob"))
REQUEST = ("--where", f"body_text = '{MARKER}'", "--reason", "ticket 1")


def test_killed_erasure_resumes_with_copies_made_meanwhile(harness, monkeypatch) -> None:
    """It also takes the paths of a large erasure, which keep rows and file lists in Spark."""
    monkeypatch.setattr(row_set, "MAX_LISTED_ROWS", 0)
    monkeypatch.setattr(journal, "MAX_DRIVER_ROWS", 0)
    monkeypatch.setattr(file_search, "MAX_DIRECT_FILES", 0)
    one = harness()
    one.put(START_MS, {**ALICE, "delay_level": 1}, BOB)
    with killed_at(monkeypatch, apply, "apply_scrub"):
        one.job("erase", START_MS, *REQUEST, "--purge", exit_status=9)
    assert one.deliver(START_MS + 5_000)["delivered"] == 1
    one.job("dispatch", START_MS + 5_000)

    assert one.job("maintain", START_MS + 5_000).result["erasures_completed"] == 2
    assert files_with(MARKER, one.store.uri) == []
    assert [row.body_text for row in one.store.messages.collect()] == ["bob"]


def test_no_past_time_shows_an_erased_message(harness) -> None:
    one = harness()
    one.put(START_MS, ALICE, BOB)
    before = time.time_ns() // 1_000_000 + 1

    def bodies(as_of: int) -> list[str]:
        return sorted(
            row.body_text for row in Store(one.store.spark, one.store.uri, as_of).messages.collect()
        )

    assert bodies(before) == ["bob", MARKER]
    assert one.job("erase", START_MS, *REQUEST, "--no-purge").result["state"] == "redacted"
    with pytest.raises(BadInput) as refused:
        bodies(before)
    assert refused.value.code == "AS_OF_BEFORE_ERASURE"
    assert bodies(time.time_ns() // 1_000_000 + 1) == ["bob"]

    assert one.job("erase", START_MS, *REQUEST).result["state"] == "complete"
    assert files_with(MARKER, one.store.uri) == []
    assert MARKER not in str(
        one.run("sql", START_MS, "--as-of", before, "SELECT body_text FROM messages").lines
    )


def test_delivery_planned_before_the_erasure_is_dropped(harness) -> None:
    one = harness()
    one.put(START_MS, {**ALICE, "delay_level": 1}, {**BOB, "delay_level": 1})
    erasures = []

    def planner(snapshot):
        plan = plan_deliver(snapshot, START_MS + 5_000, "run")
        if not erasures:
            erasures.append(one.job("erase", START_MS, *REQUEST))
        return plan

    committed = commit(one.store, planner)
    assert (committed.lost_races, committed.result["delivered"]) == (1, 1)
    assert [row.body_text for row in one.store.messages.where("topic = 'T'").collect()] == ["bob"]


def test_job_whose_files_an_erasure_has_deleted_plans_again(harness) -> None:
    one = harness()
    one.put(START_MS, ALICE, BOB)
    erasures, bodies = [], []

    def planner(snapshot):
        rows = snapshot.read(COMMITLOG)
        if not erasures:
            erasures.append(one.job("erase", START_MS, *REQUEST))
        bodies.extend(bytes(row.body) for row in rows.collect())
        return Plan()

    assert commit(one.store, planner).lost_races == 1
    assert sorted(bodies) == [bytes(len(MARKER)), b"bob"]


def test_purge_never_lets_deleted_files_be_committed(harness, monkeypatch) -> None:
    """A purge runs between the write and the commit of a compaction, then of another erasure."""
    one = harness()
    one.put(START_MS, ALICE)
    one.put(START_MS, BOB)
    freed = []
    monkeypatch.setattr(
        optimize_output, "MAX_RUN_MS", 0
    )  # until then, a compaction's files may be an OPTIMIZE's

    def purge_first(module, name: str) -> None:
        original = getattr(module, name)

        def step(*arguments):
            monkeypatch.setattr(module, name, original)
            freed.append(
                delete_old_files(
                    one.store.spark, one.store.uri, one.store.path(COMMITLOG), lambda rows: rows.limit(0)
                ).deleted
            )
            return original(*arguments)

        monkeypatch.setattr(module, name, step)

    purge_first(compact_log, "under_lock")
    one.job("maintain", START_MS)
    purge_first(rewrite, "with_deletes_allowed")
    result = one.job("erase", START_MS, *REQUEST, "--no-purge").result
    assert len(freed) == 2
    assert all(freed)
    assert one.bodies() == ["\0" * len(MARKER), "bob"]
    assert result["files_rewritten"] == 1

    # A job that began before the erasure ends after it.
    spark, log = one.store.spark, one.store.path(COMMITLOG)
    run = SimpleNamespace(job="consume", run_id="late", spark=spark, store=one.store)
    record_run(run, 0, {"seconds": 1.0, "status": "ok", "errors": {f"cannot process {MARKER}": 1}})
    assert '"errors": {}' in one.store.job_runs.where("run_id = 'late'").first().result

    spared = delete_old_files(spark, one.store.uri, log, lambda rows: rows, in_use_from_ms=0).in_use
    assert spared
    assert all(Path(log, file.name).exists() for file in spared)


def test_stream_continues_and_skips_erased_messages(harness, tmp_path) -> None:
    one, checkpoint = harness(), tmp_path / "checkpoint"
    store = Store(one.store.spark, one.store.uri)
    one.put(START_MS, BOB)
    stream = store.stream("T")
    assert drain(stream, checkpoint) == ["bob"]
    one.put(START_MS, ALICE, {**BOB, "body": "unread"})
    assert store.erase(where=REQUEST[1], reason="ticket 1", purge=False).erased == 1
    assert drain(stream, checkpoint) == ["unread"]

    staged = Path(store.uri, "_staging", "running", "input")
    staged.parent.mkdir(parents=True)
    staged.write_text(MARKER)
    one.put(START_MS, ALICE)
    assert drain(stream, checkpoint) == [MARKER]
    assert one.job("erase", START_MS, *REQUEST, "--purge", exit_status=1).result["state"] == "redacted"
    staged.unlink()
    assert store.erase(where=REQUEST[1], reason="ticket 1", purge=True).state == "complete"
    assert files_with(MARKER, store.uri) == []
    one.put(START_MS, {**BOB, "body": "later"})
    assert drain(stream, checkpoint) == ["later"]


def test_purge_reaches_a_former_masters_truncated_rows(harness, tmp_path) -> None:
    old = harness()
    new = StoreHarness(old.commitlake, StoreTables(old.store.spark, str(tmp_path / "new")), tmp_path)
    old.put(START_MS, BOB, ALICE)
    new.job("replicate", START_MS, "--master", old.store.uri)
    old.put(START_MS, {**ALICE, "keys": "never replicated"}, {**BOB, "body": "cut"})
    old.job("dispatch", START_MS)
    old.job("consume", START_MS, "--group", "g", "--topic", "T", "--listener", REJECT)
    target = tmp_path / "target"
    old.job("materialize", START_MS, "--topic", "T", "--to", target)
    fail_over(new, START_MS)
    new.put(START_MS + 1, {**BOB, "body": "same offset"})
    rejected = new.job("erase", START_MS + 1, *REQUEST, exit_status=1)
    assert rejected.result["error_code"] == "REPLICA_NOT_SEARCHED"
    assert old.store.uri in rejected.stderr
    old.job("replicate", START_MS + 1, "--master", new.store.uri)
    assert old.run("erase", START_MS, *REQUEST).result["error_code"] == "STORE_IS_SLAVE"

    result = new.job("erase", START_MS + 2, *REQUEST, "--purge", exit_status=1).result
    assert (result["erased"], result["cut_rows"], result["state"]) == (1, 3, "redacted")
    assert "rows of truncated messages" in result["waiting_for"][0]
    old.job("materialize", START_MS + 2)
    assert new.job("erase", START_MS + 2, *REQUEST, "--purge").result["state"] == "complete"
    assert files_with(MARKER, target) == []
    for each in (old, new):
        assert files_with(MARKER, each.store.uri) == []
        assert sorted(row.body_text for row in each.store.messages.collect()) == ["bob", "same offset"]
    assert old.store.cut_rows.where("CAST(body AS STRING) IN ('bob', 'cut')").count() == 3
    assert old.job("replicate", START_MS + 3).result["truncated_from"] is None


def test_erasure_waits_for_a_lost_master_until_it_is_forgotten(harness, tmp_path) -> None:
    old = harness()
    new = StoreHarness(old.commitlake, StoreTables(old.store.spark, str(tmp_path / "new")), tmp_path)
    old.put(START_MS, BOB, ALICE)
    old.job("erase", START_MS, *REQUEST, "--no-purge")
    new.job("replicate", START_MS, "--master", old.store.uri)
    fail_over(new, START_MS)

    waiting = new.job("maintain", START_MS + GRACE_MS)
    assert "erasures_completed" not in waiting.result
    assert f"former replicas at {old.store.uri}" in waiting.stderr
    forgotten = new.job("maintain", START_MS + GRACE_MS, "--forget-replica", old.store.uri)
    assert forgotten.result["erasures_completed"] == 1


def test_typed_predicate_and_bad_requests(harness) -> None:
    one = harness()
    store = Store(one.store.spark, one.store.uri)
    orders = [{"topic": "T", "queue_id": 0, "body": f'{{"customer": {number}}}'} for number in (1, 2)]
    one.put(START_MS, *orders, {**orders[0], "delay_level": 1}, {**orders[0], "topic": "U"})
    store.set_body_schema("T", "customer INT")

    def selected(where: str, **options) -> dict:
        return store.erase(where, "ticket 1", dry_run=True, **options).by_topic

    assert selected("customer = 1", topic="T") == {"SCHEDULE_TOPIC_XXXX": 1, "T": 1}
    # The delayed message is at offset 0 of a queue 0 too.
    assert selected("topic = 'T' AND queue_id = 0 AND queue_offset = 0") == {"T": 1}
    assert selected("topic = 'T' AND queue_offset IS NULL") == {}
    assert selected("customer = 1 AND coalesce(message.queue_offset, 0) = 0", topic="T") == {"T": 1}
    for where, reason, options, code in (
        ("true", " ", {}, "INVALID_OPTION"),
        ("customer = 1", "r", {}, "INVALID_PREDICATE"),
        ("true", "r", {"topic": "U"}, "BODY_SCHEMA_NOT_FOUND"),
        ("topic IN (SELECT topic FROM topics)", "r", {}, "INVALID_SQL"),
    ):
        with pytest.raises(BadInput) as raised:
            store.erase(where, reason, **options)
        assert raised.value.code == code
    assert (store.erase("topic = 'none'", "r", purge=True).state, store.erasures.count()) == (None, 0)
