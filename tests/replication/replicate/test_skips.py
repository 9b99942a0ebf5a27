"""A slave has the skips and the offset history that explain its consumer offsets."""

import pytest

from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS, FINISHED_AHEAD, OFFSET_HISTORY, SKIPS
from tests.harness import START_MS, StoreHarness, apply_retention
from tests.maintenance.retention.test_cancellations import FILLER, append, cancellations, history, skip
from tests.replication.replicate.failures import fail_over
from tests.storage.log.test_cancelled import cancel_records

pytestmark = pytest.mark.slow


def commit_offset(store, group, offset):
    append(store, CONSUMER_OFFSETS, (group, "T", 0, "", offset, 0, START_MS), key=group)


def recorded(store):
    snapshot = store.snapshot()
    return set(snapshot.rows(SKIPS)), sorted(snapshot.rows(OFFSET_HISTORY))


def finished(store):
    return [row.queue_offset for row in store.snapshot().rows(FINISHED_AHEAD)]


def test_failover_and_backup_keep_cancellations_and_skips(pair, tmp_path):
    master, slave = pair
    cancel_records(master.store, START_MS, (0, "g"))
    append(master.store, SKIPS, skip(0))
    append(master.store, OFFSET_HISTORY, history(0, 0, 0, 1))
    append(master.store, FINISHED_AHEAD, ("g", "T", 0, "", 0, 0, 1), key="g")
    commit_offset(master.store, "g", 1)
    slave.job("replicate", START_MS)
    fail_over(slave, START_MS)
    master.job("backup", START_MS, "--to", tmp_path / "backup")
    backup = StoreHarness(
        master.commitlake, StoreTables(master.store.spark, str(tmp_path / "backup")), tmp_path
    )
    backup.job("dispatch", START_MS, "--rebuild")

    for store in (slave.store, backup.store):
        assert recorded(store) == ({skip(0)}, [history(0, 0, 0, 1)])
        assert (cancellations(store), finished(store)) == ([(0, "g")], [0])


def test_slave_keeps_rows_that_only_it_needs(pair):
    master, slave = pair
    master.put(START_MS, FILLER)
    master.job("dispatch", START_MS)
    rows = [history(0, 0, 0, 1), history(1, 1, 1, 1), history(2, 1, 1, 1)]
    append(master.store, SKIPS, skip(0), skip(1024))
    append(master.store, OFFSET_HISTORY, *rows)
    commit_offset(master.store, "g", 1)
    slave.job("replicate", START_MS)
    # The master resets g, so g's skip on the slave must go.
    append(slave.store, SKIPS, skip(1024, "local"), skip(1100))
    append(slave.store, OFFSET_HISTORY, history(0, 0, 0, 1, "local"), history(3, 1, 1, 0))
    commit_offset(slave.store, "local", 1)
    assert apply_retention(master.store.uri, START_MS, 0).segments == 1
    assert recorded(master.store) == ({skip(1024)}, rows[1:])

    slave.job("replicate", START_MS)
    skips = {skip(0), skip(1024), skip(1024, "local")}
    assert recorded(slave.store) == (skips, [*rows, history(0, 0, 0, 1, "local")])
    versions = [slave.store.snapshot().version(table) for table in (SKIPS, OFFSET_HISTORY)]
    slave.job("replicate", START_MS)
    assert [slave.store.snapshot().version(table) for table in (SKIPS, OFFSET_HISTORY)] == versions

    commit(master.store, lambda at: Plan((at.replace(OFFSET_HISTORY, []),)))
    slave.job("replicate", START_MS)
    assert recorded(slave.store)[1] == [history(0, 0, 0, 1, "local")]


def test_slave_keeps_the_skips_of_a_topic_that_only_it_serves(pair):
    master, slave = pair
    master.put(START_MS, {"topic": "U", "queue_id": 0})
    in_t, in_u = (row.physical_offset for row in master.rows())
    commit_offset(master.store, "g", 1)
    slave.job("replicate", START_MS)
    append(slave.store, SKIPS, skip(in_t), skip(in_u))
    append(slave.store, CONSUMER_OFFSETS, ("g", "U", 0, "", 1, 0, START_MS), key="g")
    append(master.store, SKIPS, skip(in_u, "h"))

    slave.job("replicate", START_MS)
    assert sorted(slave.store.snapshot().rows(SKIPS)) == [skip(in_u), skip(in_u, "h")]


def test_truncation_forgets_reused_offsets(split):
    old, new = split
    offsets = [row.physical_offset for row in old.rows()]
    append(old.store, SKIPS, *map(skip, offsets))
    append(old.store, OFFSET_HISTORY, history(0, 0, 1, 3), history(1, 3, 4, 4, behind={"T": 3}))
    append(old.store, FINISHED_AHEAD, ("g", "T", 0, "", 0, 3, 8), key="g")
    commit_offset(old.store, "g", 4)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("commitlake.pipelines.replication.replicate.follow.offset_planners", lambda *_: [])
        assert (
            old.job("replicate", START_MS + 3, "--master", new.store.uri).result["truncated_from"]
            == offsets[2]
        )
    assert recorded(old.store) == (
        {*map(skip, offsets[:2])},
        [history(0, 0, 1, 2), history(1, 2, 2, 2, behind={"T": 2})],
    )
    assert finished(old.store) == []
