"""Promotion and rejoining neither mix nor lose rows."""

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from commitlake.pipelines.maintenance.retention.policy import HOUR_MS
from commitlake.pipelines.messaging.produce import put
from commitlake.pipelines.reading.query.replicas import election
from commitlake.pipelines.storage.store import commit as committing
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.former_replicas import read_former_replicas
from commitlake.pipelines.storage.store.log_offsets import bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.role import is_slave, settings_now
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CUTS, EPOCHS
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.conftest import Split
from tests.replication.replicate.failures import fail_over, unreadable_rest
from tests.replication.replicate.test_replicate import bounds_of, log_of, replicate, slave_of
from tests.storage.store.earlier_versions import forget_tables
from tests.storage.store.test_planned import has_every_row_twice, written
from tests.stored import table_rows


def promote(slave: StoreHarness, *more: object, exit_status: int = 0) -> dict:
    return slave.job("promote", START_MS, *more, exit_status=exit_status).result


def epochs(store: StoreTables) -> list[tuple[int, int]]:
    return [(each.epoch, each.start_offset) for each in read_epochs(store.snapshot())]


@pytest.mark.slow
def test_old_master_rejoins_and_keeps_its_truncated_rows(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old = harness(mappedFileSizeCommitLog="1024")
    old.put(START_MS, *[{"topic": "T", "body": f"both{n}"} for n in range(5)])
    new = slave_of(old, tmp_path / "new")
    shared = log_of(new.store)
    other = slave_of(old, tmp_path / "other")
    replicate(new.store.uri, old.store.uri)
    # Two rows that no slave has, of which a group has read, and the queues are built.
    old.put(START_MS, {"topic": "T", "body": "lost"}, {"topic": "Only", "body": "lost"})
    old.job("dispatch", START_MS)
    old.job("reset_offsets", START_MS, "--group", "g", "--topic", "Only", "--skip-accumulation")
    reached = max(row.next_offset for row in table_rows(old.store, "consumer_offsets"))

    promoted = fail_over(new, START_MS).result
    end = max(row[1] + row[2] for row in shared)
    assert (promoted["epoch"], promoted["max_offset"]) == (2, end)
    assert epochs(new.store) == [(1, 0), (2, end)]

    new.put(START_MS + 1, {"topic": "T", "body": "new"}, {"topic": "U", "body": "new"})
    rejoined = replicate(old.store.uri, new.store.uri).result
    assert (rejoined["truncated_from"], rejoined["copied"]) == (end, 2)
    assert promote(new, "--old-master", old.store.uri) == {**promoted, "seconds": pytest.approx(0, abs=60)}
    late = old.run("put_messages", START_MS, "--input", old.input({"topic": "T", "body": "late"}))
    assert late.exit_status == 2
    assert f"is a slave of {new.store.uri}" in late.stderr
    assert log_of(old.store) == log_of(new.store)
    assert sorted(bytes(row.body) for row in old.store.cut_rows.collect()) == [b"lost", b"lost"]
    assert {queue: at for queue, at in bounds_of(old.store).items() if queue[0] != "Only"} == bounds_of(
        new.store
    )
    assert {at for queue, at in bounds_of(old.store).items() if queue[0] == "Only"} == {(0, 0)}
    assert reached == 1
    assert {row.next_offset for row in old.store.consumer_offsets.where("topic = 'Only'").collect()} == {0}
    old.job("dispatch", START_MS)
    old.assert_log_invariants()
    assert (
        old.job("validate", START_MS, "--suite", "log", "--suite", "caches", "--suite", "queues").result[
            "broken"
        ]
        == 0
    )
    # The other slave goes over to the new master without a truncation.
    assert replicate(other.store.uri, new.store.uri).result["truncated_from"] is None
    assert log_of(other.store) == log_of(new.store)
    assert epochs(other.store) == epochs(new.store) == epochs(old.store)
    assert {row.replica_id for row in new.store.replicas.collect()} == {"1", "2"}
    for each in (new, other):
        assert {*read_former_replicas(each.store.snapshot())} == {old.store.uri, other.store.uri}
    # A slave knows the others of its set.
    assert {row.replica_id: row.uri for row in old.store.replicas.collect()}["0"] == new.store.uri

    # And back: the first master is one again, and copies what it lacks.
    new.put(START_MS + 2, {"topic": "T", "body": "last"})
    promote(old, "--old-master", new.store.uri)
    assert old.bodies()[-1] == "last"
    assert epochs(old.store)[-1][0] == 3
    old.put(START_MS + 2, {"topic": "T", "body": "back"})
    assert replicate(new.store.uri, old.store.uri).result["copied"] == 1
    assert log_of(old.store) == log_of(new.store)
    new.job("dispatch", START_MS)
    new.assert_log_invariants()


@pytest.mark.slow
def test_put_that_was_planned_before_the_promotion_is_rejected(
    pair: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = pair
    source = old.input({"topic": "T", "body": "in flight"})
    write = committing._write

    def after_a_promotion(store: StoreTables, writes: Sequence[Write], *arguments: object) -> None:
        if store.uri == old.store.uri and any(each.table.name == "commitlog" for each in writes):
            monkeypatch.setattr(committing, "_write", write)
            promote(new, "--old-master", old.store.uri)
        write(store, writes, *arguments)

    monkeypatch.setattr(committing, "_write", after_a_promotion)
    late = old.run("put_messages", START_MS, "--input", source)
    assert late.exit_status == 2
    assert f"is a slave of {new.store.uri}" in late.stderr
    assert [bytes(row.body) for row in table_rows(old.store, "commitlog")] == [b"b"]
    assert new.job("put_messages", START_MS, "--input", source).result["appended"] == 1


@pytest.mark.slow
def test_second_of_two_promotions_follows_the_first(pair: Split, tmp_path: Path) -> None:
    old, first = pair
    second = slave_of(old, tmp_path / "second")
    promote(first, "--old-master", old.store.uri)
    rejected = second.run("promote", START_MS, "--old-master", old.store.uri)
    assert rejected.exit_status == 2
    assert f"now follows {first.store.uri}" in rejected.stderr
    for slave, arguments, reason in (
        (first, (), "is already a master"),
        (second, ("--old-master", second.store.uri), "which is the store to be promoted"),
        (second, ("--old-master", first.store.uri), f"follows {old.store.uri}"),
        (second, ("--old-master", str(tmp_path / "nowhere")), "there is no store"),
        (second, (), f"now follows {first.store.uri}"),
    ):
        said = slave.run("promote", START_MS, *arguments)
        assert said.exit_status == 2
        assert reason in said.stderr
    assert replicate(second.store.uri, first.store.uri).result["truncated_from"] is None


@pytest.mark.slow
def test_unfenced_master_is_truncated_on_rejoin(pair: Split) -> None:
    old, new = pair
    warned = fail_over(new, START_MS, "--epoch", "7")
    assert "is not fenced" in warned.stderr
    assert warned.result["epoch"] == 7
    old.put(START_MS, {"topic": "T", "body": "split"})
    new.put(START_MS, {"topic": "T", "body": "new"})
    # The wrong way round nothing is truncated.
    wrong = run_job(["replicate", "--store", new.store.uri, "--master", old.store.uri])
    assert wrong.exit_status == 2
    assert "was promoted after that master" in wrong.stderr
    assert replicate(old.store.uri, new.store.uri).result["truncated_from"] == warned.result["max_offset"]
    assert log_of(old.store) == log_of(new.store)
    assert [bytes(row.body) for row in old.store.cut_rows.collect()] == [b"split"]


@pytest.mark.slow
def test_old_master_of_an_earlier_version_is_upgraded_for_fencing(pair: Split) -> None:
    old, new = pair
    forget_tables(old.store, CUTS.generation + 1)
    shutil.rmtree(old.store.path(CUTS))
    before = old.store.snapshot().transaction_version(COMMITLOG)
    promote(new, "--old-master", old.store.uri)
    assert old.store.snapshot().transaction_version(COMMITLOG) == before + 1


@pytest.mark.slow
def test_old_master_is_promoted_again_if_the_new_one_is_lost(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old = harness(brokerRole="SYNC_MASTER")
    new = slave_of(old, tmp_path / "new")
    promote(new, "--old-master", old.store.uri)
    elected = {row.replica_id: row.uri for row in election(old.store.snapshot()).rows.collect()}
    assert elected["0"] == new.store.uri
    shutil.rmtree(new.store.uri)
    promote(old, "--accept-loss")
    assert settings_now(old.store.snapshot())["brokerRole"] == "SYNC_MASTER"
    assert old.store.replicas.where("replica_id = '0'").count() == 0


@pytest.mark.slow
def test_one_of_two_promoted_slaves_continues_with_a_later_epoch(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old = harness()
    old.put(START_MS, {"topic": "T", "body": "both"})
    second = slave_of(old, tmp_path / "second")
    first = slave_of(old, tmp_path / "first")
    for store, body in ((first, "first"), (second, "second")):
        fail_over(store, START_MS)
        store.put(START_MS, {"topic": "T", "body": body})
    rejected = replicate(second.store.uri, first.store.uri, exit_status=2).stderr
    assert f"promote --store {first.store.uri} --epoch 3" in " ".join(rejected.split())
    assert promote(first, "--epoch", 2)["epoch"] == 2  # as it is
    assert promote(first, "--epoch", 3)["epoch"] == 3
    ended = replicate(second.store.uri, first.store.uri).result
    assert ended["copied"] == 1
    assert log_of(second.store) == log_of(first.store)
    assert epochs(second.store) == epochs(first.store)
    assert [bytes(row.body) for row in second.store.cut_rows.collect()] == [b"second"]


@pytest.mark.slow
def test_old_master_follows_a_slave_promoted_while_empty(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old, unrelated = harness(), harness()
    new = slave_of(old, tmp_path / "new")
    old.put(START_MS, {"topic": "T", "body": "old"})
    unrelated.put(START_MS, {"topic": "T", "body": "unrelated"})
    fail_over(new, START_MS)
    new.put(START_MS, {"topic": "T", "body": "new"})
    assert epochs(new.store) == [(1, 0), (2, 0)]
    rejected = replicate(unrelated.store.uri, new.store.uri, exit_status=2)
    assert "may be unrelated" in rejected.stderr
    # An earlier version has recorded the second epoch alone.
    commit(new.store, lambda at: Plan((at.replace(EPOCHS, [(2, 0)]),)))
    rejoined = replicate(old.store.uri, new.store.uri).result
    assert (rejoined["truncated_from"], rejoined["copied"]) == (0, 1)
    assert log_of(old.store) == log_of(new.store)
    assert [bytes(row.body) for row in old.store.cut_rows.collect()] == [b"old"]
    assert epochs(old.store) == epochs(new.store)
    old.job("dispatch", START_MS)
    old.assert_log_invariants()


def test_maximum_epoch_is_rejected_before_any_change(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old = harness()
    new = slave_of(old, tmp_path / "new")
    for number in (2**31 - 1, 3_000_000_000):
        rejected = new.run("promote", START_MS, "--epoch", number, "--old-master", old.store.uri)
        assert rejected.exit_status == 2
        assert "expected at most 2000000000" in rejected.stderr
    rejected = new.run("promote", START_MS, "--epoch", 1)
    assert rejected.exit_status == 2
    assert "the old master's last epoch is 1" in rejected.stderr
    assert is_slave(new.store.snapshot())
    # An earlier version took the greatest int.
    commit(new.store, lambda at: Plan((at.replace(EPOCHS, [(1, 0), (2**31 - 1, 0)]),)))
    rejected = new.run("promote", START_MS, "--old-master", old.store.uri)
    assert rejected.exit_status == 2
    assert rejected.result["error_code"] == "EPOCH_OVERFLOW"
    assert not is_slave(old.store.snapshot())


def test_promoting_a_master_reports_it(harness: Callable[..., StoreHarness]) -> None:
    master = harness()
    promoted = master.run("promote", START_MS, "--epoch", 2)
    assert (promoted.exit_status, promoted.result["epoch"]) == (0, 2)
    assert "was already a master" in promoted.stderr


@pytest.mark.slow
def test_old_master_must_rejoin_before_another_promotion(pair: Split) -> None:
    old, new = pair
    old.put(START_MS, {"topic": "T", "body": "old"})
    with unreadable_rest():
        promote(new, "--accept-loss")
    new.put(START_MS, {"topic": "T", "body": "new"})
    rejected = old.run("promote", START_MS, "--old-master", new.store.uri)
    assert rejected.exit_status == 2
    assert (
        f"run `commitlake replicate --store {old.store.uri} --master {new.store.uri}` first"
        in rejected.stderr
    )
    assert not is_slave(new.store.snapshot())
    replicate(old.store.uri, new.store.uri)
    promote(old, "--old-master", new.store.uri)


@pytest.mark.slow
def test_promotion_must_name_the_current_master(pair: Split, tmp_path: Path) -> None:
    old, first = pair
    second = slave_of(old, tmp_path / "second")
    promote(first, "--old-master", old.store.uri)
    rejected = second.run("promote", START_MS)
    assert rejected.exit_status == 2
    assert f"replicate --store {second.store.uri} --master {first.store.uri}" in rejected.stderr
    shutil.rmtree(first.store.uri)
    assert promote(second, exit_status=2)["error_code"] == "PROMOTION_WOULD_LOSE"
    assert promote(second, "--accept-loss")["epoch"] == 2


@pytest.mark.slow
def test_damaged_append_of_the_old_master_is_truncated_before_fencing(
    pair: Split, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = pair
    with monkeypatch.context() as patched:
        written(patched, put.Put, "log_rows", has_every_row_twice)
        source = old.input({"topic": "T", "body": "twice"})
        assert old.run("put_messages", START_MS, "--input", source).exit_status == 1
    promoted = new.run("promote", START_MS, "--old-master", old.store.uri)
    assert promoted.exit_status == 0, promoted.stderr
    assert "was damaged: append 1 of the log holds 2 rows" in promoted.stderr
    assert old.bodies() == ["b"]
    assert [bytes(row.body) for row in old.store.cut_rows.collect()] == [b"twice"] * 2
    shutil.rmtree(new.store.uri)
    promote(old, "--accept-loss")
    old.put(START_MS, {"topic": "T", "body": "next"})
    old.job("dispatch", START_MS)
    assert old.job("validate", START_MS, "--suite", "log", "--suite", "queues").result["broken"] == 0


@pytest.mark.slow
def test_restored_and_diverged_old_master_is_not_fenced(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    """Its log has diverged. If it is only restored, it is a prefix and can follow."""
    old = harness()
    old.put(START_MS, {"topic": "T", "body": "both"})
    earlier = old.copied("earlier")
    old.put(START_MS, {"topic": "T", "body": "lost"})
    new = slave_of(old, tmp_path / "new")
    shutil.rmtree(old.store.uri)
    shutil.copytree(earlier.store.uri, old.store.uri)
    gone_on = StoreHarness(old.commitlake, StoreTables(old.store.spark, old.store.uri), old.directory)
    gone_on.put(START_MS, {"topic": "T", "body": "other"})
    rejected = new.run("promote", START_MS, "--old-master", old.store.uri)
    assert rejected.exit_status == 2
    assert rejected.result["error_code"] == "LOG_DIVERGED"
    assert is_slave(new.store.snapshot())
    assert not is_slave(gone_on.store.snapshot())
    shutil.rmtree(old.store.uri)
    shutil.copytree(earlier.store.uri, old.store.uri)
    promote(new, "--old-master", old.store.uri)
    assert replicate(old.store.uri, new.store.uri).result["truncated_from"] is None
    assert StoreTables(old.store.spark, old.store.uri).commitlog.count() == 2


@pytest.mark.slow
def test_old_master_with_a_lost_file_is_fenced(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    old = harness()
    for body in ("one", "two"):
        old.put(START_MS, {"topic": "T", "body": body})
    new = slave_of(old, tmp_path / "new")
    lost = max(Path(old.store.uri, "commitlog").glob("*/*.parquet"), key=lambda file: file.stat().st_mtime)
    old.put(START_MS, {"topic": "T", "body": "three"})
    commit(old.store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
    lost.unlink()
    refused = new.job("promote", START_MS, exit_status=2)
    assert "cannot be compared with this one" in refused.stderr
    assert is_slave(old.store.snapshot())
    assert promote(new, "--accept-loss")["epoch"] == 2


@pytest.mark.slow
def test_old_master_named_late_is_not_reported_as_fenced(pair: Split) -> None:
    old, new = pair
    fail_over(new, START_MS, "--epoch", 2)
    assert promote(new, "--epoch", 2)["epoch"] == 2
    for number in ((), ("--epoch", 2), ("--epoch", 3)):
        rejected = new.run("promote", START_MS, *number, "--old-master", old.store.uri)
        assert rejected.exit_status == 2
        assert f"replicate --store {old.store.uri} --master {new.store.uri}" in rejected.stderr
    replicate(old.store.uri, new.store.uri)
    assert promote(new, "--epoch", 2, "--old-master", old.store.uri)["epoch"] == 2


@pytest.mark.slow
def test_unrelated_store_with_the_same_epoch_is_not_truncated(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    """The rows that would be compared have expired there."""
    message = {"topic": "T", "queue_id": 0, "body": "b" * 300}
    old, unrelated = (harness(mappedFileSizeCommitLog="1024") for _ in range(2))
    for _ in range(2):
        old.put(START_MS, message)
    for _ in range(3):
        unrelated.put(START_MS, message)
    new = slave_of(old, tmp_path / "new")
    promote(new, "--old-master", old.store.uri)
    new.put(START_MS, message)
    new.job("dispatch", START_MS)
    expired = new.job("maintain", START_MS + 2 * HOUR_MS, "--retention-hours", 1, "--force").result
    assert expired["segments_expired"] == 1
    rejected = replicate(unrelated.store.uri, new.store.uri, exit_status=2)
    assert "may be unrelated" in rejected.stderr
    assert len(unrelated.rows()) == 3
    assert replicate(old.store.uri, new.store.uri).result["copied"] == 1
