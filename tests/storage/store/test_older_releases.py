"""Stores written before the last two releases keep working. Unlike test_formats.py, this file is not in the core set."""

import re
import shlex
from pathlib import Path

import pytest
from deltalake import DeltaTable
from pyspark.sql import SparkSession

from commitlake import Store
from commitlake.pipelines.messaging.inbox.kept import list_kept
from commitlake.pipelines.messaging.inbox.ownership import read_owner
from commitlake.pipelines.storage.log.archive_positions import Outages
from commitlake.pipelines.storage.store import tickets
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import Commitlake
from tests.lake.feeds.recordings import assert_equals_source, recording
from tests.lake.marking import has_written_vectors, vacuum_as_delta_rs_1_6
from tests.storage.store.test_formats import (
    assert_feeds_catch_up,
    assert_follow_up,
    differing_tables,
    unpack_release,  # noqa: F401
)
from tests.workflows.sync.lakes import query


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "format_version"), [("6894987", 2), ("6c987a8", 2), ("837cb15", 3), ("d50e76f", 4)]
)
def test_released_store_keeps_working(
    spark: SparkSession,
    commitlake: Commitlake,
    unpack_release,  # noqa: F811
    release: str,
    format_version: int,
) -> None:
    case = unpack_release(release)
    assert StoreTables(spark, "store").format_version == format_version
    assert_follow_up(commitlake, case["follow_up"])
    assert StoreTables(spark, "store").format_version == 6


@pytest.mark.slow
def test_released_feed_names_its_repair_once(commitlake: Commitlake, unpack_release) -> None:  # noqa: F811
    unpack_release("8b6253d")
    table, refresh = "lake/canal/shop/orders", ("materialize", "--store", "store", "--to", "lake/canal")
    rows = query(table, "*", "ALL")
    DeltaTable(table).delete()  # as a misapplied statement left it
    (command,) = re.findall("`commitlake (.* --rebuild)`", commitlake(*refresh, "--take-over").stderr)
    assert "--rebuild" not in commitlake(*refresh).stderr
    assert commitlake(*shlex.split(command)).exit_status == 0
    assert query(table, "*", "ALL") == rows != []


@pytest.mark.slow
def test_released_lake_continues(commitlake: Commitlake, unpack_release) -> None:  # noqa: F811
    """The lake has the first half of three recorded feeds, and the follow-up commands put the rest."""
    case = unpack_release("8b6253d")
    sources = {
        f"{feed}/{name.replace('.', '/')}": table
        for feed, recordings in case["equal_to_source"].items()
        for each in recordings
        for name, table in recording(each).tables.items()
    }
    earlier = {path: query(path, "*", "ALL") for path in sources if Path(path).exists()}
    assert len(earlier) == 15

    assert_follow_up(commitlake, case["follow_up"])

    assert [path for path, rows in earlier.items() if query(path, "*", "ALL") == rows] == []
    for path, table in sources.items():
        assert_equals_source(path, table)
    assert query("lake/Events", "id, version, total, buyer.name, coupon") == [
        *((n % 4, n, n + 0.5, f"b{n}", None) for n in range(6)),
        (1, 2, 1.5, None, None),
        (9, 9, None, None, "c"),
    ]
    # The release deleted key 1 at version 5, so its tombstone must reject version 2.
    assert query("newest", "id, version", "id") == [(0, 4), (2, 2), (3, 3), (9, 9)]
    amounts = [(0, 9.5), (1, 1.25), (2, 2.25), (4, 4.25), (5, 5.25)]
    assert query("current", "id, amount", "id") == amounts


@pytest.mark.slow
def test_released_lake_with_snapshots_continues(commitlake: Commitlake, unpack_release) -> None:  # noqa: F811
    """The lake has a loaded table with deletion vectors, an unfinished round and load, and a feed with `--source`."""
    case = unpack_release("6c2f4db")
    assert has_written_vectors(Path("lake/canal/shop/orders"))
    assert differing_tables(case) == ["lake/canal/shop/orders", "lake/canal/shop/carts"]
    *refreshes, rebuild = case["follow_up"]
    assert "--rebuild" in rebuild["command"]
    for steps in (refreshes, [rebuild]):
        assert_follow_up(commitlake, steps)
        assert differing_tables(case) == []
        # The load of this table has no end marker, so it must not count as complete.
        assert "shop.stock" in next(each["reported"] for each in reversed(steps) if "reported" in each)
    for name, table in recording("debezium-mysql-a").tables.items():
        assert_equals_source(f"east/east_{name.replace('.', '/')}", table)
    assert query("newest", "id, version", "id") == [(0, 4), (2, 2), (3, 3), (9, 9)]


@pytest.mark.slow
def test_released_lake_with_proofs_continues(spark, commitlake: Commitlake, unpack_release) -> None:  # noqa: F811
    """The lake has proofs, problems that only MySQL showed, a waiting reload, an unfinished load and omitted bodies."""
    case = unpack_release("b16f8c4")
    assert Outages.read(StoreTables(spark, "store").snapshot(), ["Binlog", "Events"]).current == {"Events"}
    (vector,) = Path("lake/canal/shop/orders/_delta_log/.deletion_vectors").glob("*.bin")
    vacuum_as_delta_rs_1_6("lake/canal/shop/orders")
    assert not Path("lake/canal/shop/orders", vector.name).exists()

    *refreshes, rebuild = case["follow_up"]
    assert "--rebuild" in rebuild["command"]
    for steps in (refreshes, [rebuild]):
        assert_follow_up(commitlake, steps)
        assert differing_tables(case) == ["lake/canal/shop/stock", "lake/canal/shop/visits"]
    proved = [each.source_table for each in Store(spark, "store").tables().tables if each.proved_ms]
    assert proved == [f"shop.{name}" for name in ("carts", "codes", "items", "notes", "orders", "stock")]
    # Only the body that is not JSON is kept.
    assert query("lake/Events", "id, total, coupon, message.body_text") == [
        *((n, n + 0.5, None, None) for n in range(4)),
        (None, None, None, "not JSON"),
        *((n, n + 0.5, None, None) for n in range(4, 7)),
        (7, None, "c", None),
    ]


@pytest.mark.slow
def test_released_queue_service_and_lake_continue(commitlake: Commitlake, unpack_release) -> None:  # noqa: F811
    """The queue has retries of two topics, a killed put and a half-drained inbox. The lake has an erased row."""
    case = unpack_release("ba9074f")
    assert len(list(Path("inbox").rglob("*.jsonl"))) == 3

    *steps, rebuild = case["follow_up"]
    assert "--rebuild" in rebuild["command"]
    for part in (steps, [rebuild]):
        assert_follow_up(commitlake, part)
        assert differing_tables(case) == ["lake/canal/shop/stock", "lake/canal/shop/people"]
        assert query("lake/canal/shop/people", "id, mail", "id") == [(1, "one@example.com")]
    assert list(Path("inbox").rglob("*.jsonl")) == []


@pytest.mark.slow
def test_released_failover_and_debezium_snapshots_continue(
    commitlake: Commitlake,
    unpack_release,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A killed master left leases, a ticket and kept batches, one of which its slave lacks. Two snapshots are partial."""
    case, inbox = unpack_release("6b3238d"), Path("inbox")
    monkeypatch.setattr(tickets, "MAX_LEASE_SECONDS", 0)  # skips the wait for the killed writer
    assert [each.term for each in list_kept(inbox)] == [read_owner(inbox).term] * 2
    (ticket,) = Path("queue/_turns").glob("[0-9]*")
    assert differing_tables(case) == ["lake/debezium/shop/heartbeat", "lake/debezium/shop/orders"]

    assert_feeds_catch_up(commitlake, case)
    assert not ticket.exists()
    assert sorted(path.name for path in inbox.iterdir()) == [".drain.lock", ".drain.owner", ".drain.rules"]
