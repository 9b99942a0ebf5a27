"""Keyed tables write little for a small change, and do not keep what they have replaced for ever."""

from itertools import pairwise
from pathlib import Path

import polars
import pyarrow.parquet as pq
import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.comparison import compare_feed
from commitlake.pipelines.lake.feeds.writing.tables import before_round
from commitlake.pipelines.lake.targets import cleanup, compaction, layout, replaced, rewriting
from commitlake.pipelines.lake.targets.deletion_vectors import marked_rows, vector_file
from commitlake.pipelines.lake.targets.replaced import Replaced
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.maintain.targets import maintain_targets
from commitlake.pipelines.storage.store.old_files import truncate_history
from commitlake.pipelines.storage.store.sql_text import delta_table
from tests.harness import START_MS
from tests.lake.feeds.messages import Feed, canal_ddl, person
from tests.lake.marking import scan
from tests.lake.scenario import TOPIC, Scenario
from tests.maintenance.erase.scan import files_with

pytestmark = pytest.mark.slow

# A message sets the status of a range of keys.
RANGES = "lo INT, hi INT, status STRING"
SELECT = (
    "SELECT id, status, sha2(string(id), 256) AS note FROM topic_orders "
    "LATERAL VIEW explode(sequence(lo, hi)) ids AS id"
)
ROWS = 200_000


def keys(lo, hi, status):
    return {"lo": lo, "hi": hi, "status": status}


def large_table(harness, rows=ROWS, **options):
    orders = Scenario(harness(), RANGES)
    orders.append(keys(0, rows - 1, "new"))
    orders.api.materialize(
        TOPIC, to=orders.to, select=SELECT, upsert_key="id", delete_where="status = 'gone'", **options
    )
    return orders


def refresh(orders, *bodies, **options):
    orders.append(*bodies)
    return orders.api.materialize(to=orders.to, **options)


def stored_files(path):
    found = (each for pattern in ("*.parquet", "*.bin") for each in Path(path).glob(pattern))
    return {each.name: each.stat().st_size for each in found}


def needed_files(table):
    return {name for file in table.version.all_files() for name in (file.name, vector_file(file)) if name}


def scanned(path):
    """Read a table with two engines that support deletion vectors."""
    rows = scan(path)
    assert (
        polars.read_delta(path)
        .sort("message_offset", "id")
        .equals(polars.from_arrow(rows).sort("message_offset", "id"))
    )
    return rows.to_pylist()


def changed_statuses(orders):
    rows = scanned(orders.to)
    assert len({row["id"] for row in rows}) == len(rows)
    return len(rows), {row["id"]: row["status"] for row in rows if row["status"] != "new"}


def key_ranges(orders):
    columns = (
        pq.read_table(f"{orders.to}/{file.name}")["id"].to_pylist()
        for file in orders.target.version.all_files()
    )
    return sorted((ids[0], ids[-1]) for ids in columns if ids == sorted(ids))


def assert_sorted_ranges(orders):
    ranges = key_ranges(orders)
    assert len(ranges) == orders.target.version.file_count >= 3
    assert all(before[1] < after[0] for before, after in pairwise(ranges))


@pytest.fixture
def no_budget(monkeypatch):
    """Every replaced file is too expensive, and is out of use at once."""
    monkeypatch.setattr(replaced, "MIN_KEPT_MS", 0)
    monkeypatch.setattr(replaced, "_RESERVE_BYTES", -1)
    monkeypatch.setattr(cleanup, "allowed_bytes", lambda table_bytes: 0)
    monkeypatch.setattr(compaction, "CLEANUP_INTERVAL_MS", 1)
    monkeypatch.setattr(compaction, "CHEAP_BYTES", 0)


def test_recent_change_rewrites_one_file_and_maintenance_keeps_that(harness):
    orders = large_table(harness)
    assert_sorted_ranges(orders)
    size = orders.target.size_bytes
    refresh(orders, keys(ROWS - 2, ROWS - 1, "paid"))
    assert 0 < Replaced.of(orders.target.version).total_bytes < size / 2

    ranges = key_ranges(orders)
    refresh(orders, *(keys(ranges[n][0] + 5, ranges[n][0] + 5, "gone") for n in range(3)))
    assert key_ranges(orders) == ranges
    assert maintain_targets(orders.context, dry_run=False)[0] == 0

    orders.store.spark.sql(f"OPTIMIZE {delta_table(orders.to)}")  # as `maintain` of release 0.4.0 did
    assert [maintain_targets(orders.context, dry_run=False)[0] for _ in range(2)] == [1, 0]
    assert_sorted_ranges(orders)
    assert changed_statuses(orders) == (ROWS - 3, {ROWS - 2: "paid", ROWS - 1: "paid"})
    assert {name for file in orders.target.version.all_files() for name in file.stats["minValues"]} == {
        "message_offset",
        "message_version",
    }


def test_refresh_merges_small_files_without_changing_data(harness, monkeypatch):
    monkeypatch.setattr(layout, "MAX_SMALL_FILES", 3)
    orders = large_table(harness, rows=1)
    for key in (1, 2):
        refresh(orders, keys(key, key, "new"))
    version = orders.target.version
    assert (version.file_count, version.last_commit.changes_rows) == (1, False)
    assert (orders.values("id"), orders.target.foreign_changes()) == ([0, 1, 2], [])


def test_refresh_deletes_expensive_files_of_every_table(harness, no_budget, monkeypatch):
    orders = large_table(harness, rows=3)
    feed = Feed(orders.harness)
    with monkeypatch.context() as patch:
        patch.setattr(replaced, "MIN_KEPT_MS", replaced.HOUR_MS)
        for name in "abc":
            feed.append(person("INSERT", (1, name)))
            feed.refresh()
        refresh(orders, keys(1, 1, "paid"))
        assert cleanup.delete_replaced_files(orders.context) == 0
    assert (len(stored_files(f"{feed.to}/shop/t")), len(stored_files(orders.to))) == (3, 2)

    Path(orders.to, "uncommitted.parquet").write_bytes(b"PAR1")
    refresh(orders, keys(2, 2, "paid"))
    assert stored_files(orders.to).keys() == {*needed_files(orders.target), "uncommitted.parquet"}
    assert Replaced.of(orders.target.version).held_bytes == 0
    assert orders.target.version.table_property(cleanup.TOMBSTONE_RETENTION) is not None
    table = Target(orders.store.spark, f"{feed.to}/shop/t")
    assert len(stored_files(table.uri)) == 2
    assert [row.name for row in before_round(table).rows.collect()] == ["b"]

    refresh(orders, keys(0, 0, "paid"))
    assert orders.values("status") == ["paid"] * 3


def test_setting_fixes_the_period_and_lost_history_is_skipped(harness, no_budget, monkeypatch):
    orders = large_table(harness, rows=1)
    orders.harness.job("settings", START_MS, "set", "replacedFileReservedTime=200")
    for status in ("a", "b"):
        refresh(orders, keys(0, 0, status))
    truncate_history(orders.store.spark, orders.to, orders.target.version.version)
    refresh(orders, keys(0, 0, "c"))
    assert len(stored_files(orders.to)) == 4
    assert orders.target.version.table_property(cleanup.TOMBSTONE_RETENTION) == "interval 200 hours"

    monkeypatch.setattr(replaced, "HOUR_MS", 0)
    assert maintain_targets(orders.context, dry_run=False)[1] > 0
    assert (len(stored_files(orders.to)), Replaced.of(orders.target.version).held_files) == (3, 0)
    assert orders.values("status") == ["c"]


def test_vectors_mark_rows_of_an_existing_table(harness, no_budget, monkeypatch):
    orders = large_table(harness)
    before = stored_files(orders.to)
    refresh(orders, keys(1, 1, "paid"), keys(ROWS - 1, ROWS - 1, "paid"), deletion_vectors=True)
    result = refresh(orders, keys(1, 2, "sent"), keys(3, 3, "gone"))
    assert (result.written, result.deleted) == (2, 1)
    assert sum(size for name, size in stored_files(orders.to).items() if name not in before) < 20_000
    assert changed_statuses(orders) == (ROWS - 1, {1: "sent", 2: "sent", ROWS - 1: "paid"})

    # The first two vectors share a file, which stays until both are replaced.
    for key, vector_files in ((4, 2), (ROWS - 2, 2)):
        refresh(orders, keys(key, key, "gone"))
        cleanup.delete_replaced_files(orders.context)
        assert stored_files(orders.to).keys() == needed_files(orders.target)
        assert sum(name.endswith(".bin") for name in stored_files(orders.to)) == vector_files

    refresh(orders, keys(10, 29_999, "gone"))  # too many of one file to mark
    assert sum(map(marked_rows, orders.target.version.all_files())) == 2
    orders.api.materialize(to=orders.to, deletion_vectors=False)
    maintain_targets(orders.context, dry_run=False)
    assert not any(map(marked_rows, orders.target.version.all_files()))
    assert changed_statuses(orders) == (ROWS - 29_993, {1: "sent", 2: "sent", ROWS - 1: "paid"})


def test_vectors_need_a_key(harness):
    orders = Scenario(harness(), RANGES)
    orders.append(keys(0, 0, "new"))
    with pytest.raises(BadInput) as raised:
        orders.api.materialize(TOPIC, to=orders.to, deletion_vectors=True)
    assert (raised.value.code, Path(orders.to).exists()) == ("CONFLICTING_OPTIONS", False)


def test_feed_marks_rows_with_and_without_a_key(harness, monkeypatch):
    monkeypatch.setattr(rewriting, "SMALL_TABLE_BYTES", 0)
    feed, people = Feed(harness()), [(key, "a") for key in range(20)]

    def rows(table):
        return sorted((row["id"], row["name"]) for row in scanned(f"{feed.to}/shop/{table}"))

    def marked(table):
        return sum(map(marked_rows, Target(feed.store.spark, f"{feed.to}/shop/{table}").version.all_files()))

    feed.append(person("INSERT", *people), person("INSERT", *people, (0, "a"), table="u", key=None))
    feed.refresh()
    feed.append(
        person("UPDATE", (1, "b"), old=[{"name": "a"}]),
        person("DELETE", (0, "a"), table="u", key=None),
        person("INSERT", *people, table="new"),
    )
    feed.refresh(deletion_vectors=True)
    feed.append(person("DELETE", (0, "a")), person("DELETE", (0, "a"), table="new"))
    assert feed.refresh().deleted == 2
    assert [marked(table) for table in ("t", "u", "new")] == [2, 2, 1]
    assert (rows("t"), rows("u"), rows("new")) == ([(1, "b"), *people[2:]], people, people[1:])

    feed.append(canal_ddl("RENAME TABLE t TO v"))
    feed.refresh()
    assert rows("v") == [(1, "b"), *people[2:]]
    assert not any(each.problem or each.counts.count() for each in compare_feed(feed.harness.store, feed.to))


def test_feed_tells_marked_rows_from_stored_ones(harness, monkeypatch):
    monkeypatch.setattr(rewriting, "SMALL_TABLE_BYTES", 0)
    monkeypatch.setattr(rewriting, "_INTERPRETED_SCAN_BYTES", 0)
    feed = Feed(harness())
    feed.append(person("INSERT", *((key, "a") for key in range(40))))
    feed.refresh(deletion_vectors=True)
    feed.append(person("UPDATE", (1, "b"), old=[{"name": "a"}]), person("DELETE", (2, "a"), (3, "a")))
    feed.refresh()
    feed.append(
        person("UPDATE", (1, "c"), old=[{"name": "b"}]),
        person("INSERT", (2, "new")),
        person("DELETE", (3, "a"), (4, "a")),
    )
    result = feed.refresh()
    assert (result.written, result.deleted) == (2, 1)
    rows = sorted((row["id"], row["name"]) for row in scanned(f"{feed.to}/shop/t"))
    assert rows == [(0, "a"), (1, "c"), (2, "new"), *((key, "a") for key in range(5, 40))]


def test_erasure_removes_marked_rows(harness, monkeypatch):
    monkeypatch.setattr(rewriting, "SMALL_TABLE_BYTES", 0)
    orders = Scenario(harness(), "id INT, name STRING")
    orders.put({"id": 0, "name": "zqalice"}, *({"id": key, "name": "bob"} for key in range(1, 10)))
    orders.materialize("--select", "id, name", "--upsert-key", "id", "--deletion-vectors")
    orders.put({"id": 0, "name": "renamed"})
    orders.materialize()
    assert sum(map(marked_rows, orders.target.version.all_files())) == 1
    assert files_with("zqalice", orders.to)

    result = orders.api.erase("id = 0", "ticket 1", topic=TOPIC, purge=True)
    assert (result.state, files_with("zqalice", orders.to), files_with("renamed", orders.to)) == (
        "complete",
        [],
        [],
    )
    assert sorted(row["id"] for row in scanned(orders.to)) == list(range(1, 10))
