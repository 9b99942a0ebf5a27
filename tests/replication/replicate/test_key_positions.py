"""The positions of keys survive a failover and a backup, and never reach beyond the end of a log."""

import pytest
from pyspark.sql import Row

from commitlake.pipelines.maintenance.recovery.rewind import rewound_key_positions
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.replication.replicate.catch_up import unreplicated_consumption
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition, KeyPositions, ReadQueue
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS, KEY_POSITIONS
from tests.harness import START_MS
from tests.reading.query.test_key_positions import TENANT, leave_behind, positions_of

QUEUE = ReadQueue("T", 0)


def key(start, end, **more):
    return KeyPosition(7, TENANT, start, end, **{"waiting": end - start, **more})


def stored(store, group="g"):
    return read_key_positions(store.snapshot(), group).get(QUEUE)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (positions_of(50, key(20, 50), listed=[3]), positions_of(50, key(20, 50), listed=[3])),
        (positions_of(90, key(20, 90), listed=[3, 49, 50]), positions_of(50, key(20, 50), listed=[3, 49])),
        (positions_of(90, key(50, 90), listed=[70]), KeyPositions(50)),
        (
            positions_of(40, key(20, 40, example_offset=999)),
            positions_of(40, key(20, 40, example_offset=999)),
        ),
        (positions_of(40, key(20, 40, example_offset=1000)), positions_of(40, key(20, 40))),
        (
            positions_of(90, key(60, 70, is_open=False, held_until_ms=5), key(80, 90, held_until_ms=5)),
            positions_of(50, key(50, 50, held_until_ms=5)),
        ),
    ],
)
def test_positions_are_limited_to_the_log(before, after):
    rows = [Row(*KEY_POSITIONS.names)(*row) for row in before.as_rows("g", QUEUE, 3)]
    assert rewound_key_positions(rows, {("T", 0): 50}, 1000) == after.as_rows("g", QUEUE, 3)


def test_failover_counts_the_messages_above_the_offset():
    row = Row(*CONSUMER_OFFSETS.names)
    retries = [
        row("h", "%RETRY%h", 0, name, at, 0, 0) for name, at in (("", 1), ("topic", 9), ("topic:T", 1))
    ]
    new, old = ([row("g", "T", 0, "", offset, 0, 0), *retries] for offset in (10, 12))
    finished = {("g", QUEUE): 100, ("h", ReadQueue("%RETRY%h", 0, "", "T")): 3}
    assert unreplicated_consumption(new, old, finished) == [("g", 102), ("h", 8)]


@pytest.mark.slow
def test_slave_and_backup_have_the_positions(pair, tmp_path):
    master, slave = pair
    master.put(START_MS, *[{"topic": "T", "queue_id": 0}] * 3)
    first, second, local = (
        positions_of(3, key(1, 2), listed=[0]),
        positions_of(4, key(1, 2)),
        positions_of(1, listed=[0]),
    )
    leave_behind(master.store, "g", ("T", 0), first)
    leave_behind(master.store, "caught-up", ("T", 0), first)
    leave_behind(slave.store, "local", ("T", 0), local)
    slave.job("replicate", START_MS)
    assert [stored(slave.store, group) for group in ("g", "caught-up", "local")] == [first, first, local]

    leave_behind(master.store, "caught-up", ("T", 0), KeyPositions(4))
    version = slave.store.snapshot().version(KEY_POSITIONS)
    slave.job("replicate", START_MS)
    assert slave.store.snapshot().version(KEY_POSITIONS) == version + 1
    assert {row.group for row in slave.store.snapshot().rows(KEY_POSITIONS)} == {"g", "local"}

    leave_behind(master.store, "g", ("T", 0), second)
    slave.job("promote", START_MS)
    master.job("backup", START_MS, "--to", tmp_path / "backup")
    assert stored(slave.store) == stored(StoreTables(master.store.spark, str(tmp_path / "backup"))) == second


@pytest.mark.slow
def test_rejoin_rewinds_the_front_before_offsets_are_reused(split):
    old, new = split
    leave_behind(old.store, "g", ("T", 0), positions_of(4, key(0, 3), listed=[3]))
    old.job("replicate", START_MS + 3, "--master", new.store.uri)
    assert stored(old.store) == positions_of(2, key(0, 2))
