"""Checks of a slave after a truncation. They read the tables without Spark, unlike the much slower `validate`."""

from operator import itemgetter

from commitlake.pipelines.maintenance.recovery.truncation import is_append_only
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.schemas import COMMITLOG
from commitlake.schemas.queue_bounds import LOG_BOUNDS_QUEUE, LOG_CLOCK_QUEUE, LOG_TOPIC
from tests.harness import START_MS, StoreHarness, place
from tests.model.log import read_properties
from tests.replication.replicate.test_replicate import bounds_of, log_of
from tests.stored import table_rows


def assert_rejoined(old: StoreHarness, new: StoreHarness) -> None:
    """Check that a slave has its master's log, and that after a dispatch its other tables describe only that log."""
    assert log_of(old.store) == log_of(new.store)
    assert bounds_of(old.store) == bounds_of(new.store)
    assert table_rows(old.store, "holes") == []
    old.job("dispatch", START_MS)
    old.assert_log_invariants()
    snapshot, rows = old.store.snapshot(), old.rows()
    assert is_append_only(snapshot)
    assert [row.append_seq for row in rows] == sorted(row.append_seq for row in rows)
    last_append, ends = snapshot.transaction_version(COMMITLOG), read_log_offsets(snapshot).next_queue_offsets
    assert all(row.append_seq <= last_append for row in table_rows(old.store, "progress"))
    assert all(row.next_offset <= ends[place(row)] for row in table_rows(old.store, "consumer_offsets"))
    assert_bounds_match_the_log(old)

    # A new record can have the offsets of a truncated one, but not its append.
    entry = itemgetter("physical_offset", "append_seq", "size_bytes", "topic", "queue_id", "queue_offset")
    assert sorted(map(entry, table_rows(old.store, "consume_queue"))) == [*map(entry, rows)]
    assert sorted(
        (row.physical_offset, row.append_seq, row.key) for row in table_rows(old.store, "message_index")
    ) == [(row.physical_offset, row.append_seq, read_properties(row.properties)["UNIQ_KEY"]) for row in rows]


def assert_bounds_match_the_log(one: StoreHarness) -> None:
    bounds, ends = table_rows(one.store, "queue_bounds"), {}
    (as_of,) = {row.append_seq for row in bounds}
    for row in one.rows():
        if row.append_seq <= as_of:
            ends[place(row)] = row.queue_offset + 1
            ends[LOG_TOPIC, LOG_BOUNDS_QUEUE] = row.physical_offset + row.size_bytes
            ends[LOG_TOPIC, LOG_CLOCK_QUEUE] = row.store_timestamp
    assert ends.items() <= {place(row): row.next_offset for row in bounds}.items()


def assert_valid(one: StoreHarness) -> None:
    assert one.job("validate", START_MS, "--full").result["broken"] == 0


def cut_bodies(one: StoreHarness) -> list[str]:
    return sorted(bytes(row.body).decode() for row in table_rows(one.store, "cut_rows"))
