"""The stored positions of keys, and the messages that they leave unfinished."""

from functools import partial

import numpy as np
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.consume.offsets.committed import (
    OffsetAdvance,
    plan_commit,
    plan_reset,
    read_offsets,
)
from commitlake.pipelines.reading.query.key_positions import fair_key, is_unfinished, read_key_positions
from commitlake.pipelines.storage.encodings.key_positions import (
    KeyPosition,
    KeyPositions,
    KeyRule,
    ReadQueue,
    in_order,
)
from commitlake.pipelines.storage.encodings.offset_blocks import to_blocks
from commitlake.pipelines.storage.store.commit import commit
from commitlake.schemas import KEY_POSITIONS

TENANT = KeyRule("tenant")


def key_of(spark, value, name="tenant"):
    """Return the `key_hash` of a property's value. None stands for a message without it."""
    properties = "" if value is None else f"{name}\x01{value}\x02"
    return spark.range(1).select(F.lit(properties).alias("properties")).select(fair_key(name)).first()[0]


def positions_of(front, *keys, listed=()):
    return KeyPositions(front, in_order(keys), tuple(to_blocks(np.array(sorted(listed), np.int64))))


def leave_behind(store, group, queue, positions, origin=None, client_id=""):
    """Commit a queue's offset and positions as a consumer with `fair_by` does."""

    def plan(snapshot):
        known = read_offsets(snapshot, group, client_id).get(queue)
        generation = known.generation if known else 0
        advance = OffsetAdvance(queue, positions.lowest, generation, origin=origin, keys=positions)
        return plan_commit(snapshot, group, client_id, [advance], 0)

    commit(store, plan)


def test_positions_are_read_as_written_until_the_offset_passes_them(store):
    held = KeyPosition(-5, TENANT, 0, 0, in_blocks=1, example_offset=9, held_until_ms=77)
    positions = positions_of(200, KeyPosition(7, TENANT, 20, 80, waiting=30), held, listed=[10, 191])
    leave_behind(store, "g", ("T", 0), positions)
    assert read_key_positions(store.snapshot(), "g") == {ReadQueue("T", 0): positions}
    assert read_offsets(store.snapshot(), "g")["T", 0].next_offset == 10
    assert sum(row.waiting for row in store.snapshot().rows(KEY_POSITIONS)) == positions.waiting == 32
    assert not read_key_positions(store.snapshot(), "other")
    leave_behind(store, "g", ("T", 0), KeyPositions(200))
    assert not store.snapshot().rows(KEY_POSITIONS)


def test_reset_voids_the_positions(store):
    leave_behind(store, "g", ("T", 0), positions_of(9, listed=[3]))
    commit(store, partial(plan_reset, group="g", targets={("T", 0): 0}, now_ms=0))
    assert not read_key_positions(store.snapshot(), "g")


def test_unfinished_messages_are_in_a_range_in_a_block_or_beyond_the_front(spark):
    a, none = key_of(spark, "a"), key_of(spark, None)
    first = positions_of(8, KeyPosition(a, TENANT, 0, 3, False), KeyPosition(a, TENANT, 6, 8), listed=[1])
    second = positions_of(9, KeyPosition(none, TENANT, 3, 6))
    rows = [(queue, n, "" if n % 2 else "tenant\x01a\x02") for queue in (0, 1) for n in range(10)]
    log = spark.createDataFrame(rows, "queue int, queue_offset long, properties string")
    found = log.where(is_unfinished([first, second], F.col("queue"))).collect()
    assert sorted(row[:2] for row in found) == [(0, n) for n in (0, 1, 2, 6, 8, 9)] + [(1, 3), (1, 5), (1, 9)]
