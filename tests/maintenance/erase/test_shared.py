"""Erasing one person from messages that hold several people's rows."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace

import pytest
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake import StoreError
from commitlake.pipelines.lake.targets.remainders import remainder_messages, typed_remainders
from commitlake.pipelines.maintenance.erase import journal
from commitlake.pipelines.maintenance.erase.predicate import Predicate
from commitlake.pipelines.maintenance.erase.shared import split_messages
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.views.read import ViewReader
from tests.harness import START_MS
from tests.lake.scenario import DAY_MS, TOPIC, Scenario
from tests.maintenance.erase.scan import files_with
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_replicate import slave_of

pytestmark = pytest.mark.slow

ALICE, BOB, CAROL = "zqalice", "zqbob", "zqcarol"
SCHEMA = (
    "type STRING, data ARRAY<STRUCT<id: INT, status: STRING, buyer: STRING>>, "
    "old ARRAY<STRUCT<id: INT, buyer: STRING>>, emails ARRAY<STRING>"
)
SELECT = "SELECT item.*, type FROM topic_orders LATERAL VIEW explode(data) AS item"
UPSERT = ("--select", SELECT, "--upsert-key", "id", "--delete-where", "type = 'DELETE'")
BUYERS = {1: ALICE, 2: BOB, 3: CAROL, 4: ALICE, 5: CAROL}


def change(kind, status, *keys, **fields):
    return {
        "type": kind,
        "data": [{"id": key, "status": status, "buyer": BUYERS[key]} for key in keys],
        **fields,
    }


def bought_by(name):
    return f"exists(data, item -> item.buyer = '{name}')"


def erase(orders, name, **options):
    return orders.api.erase(bought_by(name), "ticket 1", topic=TOPIC, **options)


def test_which_elements_stay(harness):
    orders = Scenario(harness(), SCHEMA)
    orders.append(
        change("UPDATE", "paid", 1, 2, 3, old=[{"buyer": ALICE}, {"id": 9}, {}], emails=["a", "b"]),
        change("UPDATE", "paid", 1, 4, emails=["a", "b"]),
        change("UPDATE", "paid", 1),
        {"data": ALICE},
    )
    snapshot = orders.store.snapshot()
    history = read_histories(snapshot)[TOPIC]
    rows = typed_rows(ViewReader(snapshot).with_payload("messages"), history).localCheckpoint()

    def split(where, is_typed=True):
        found = split_messages(
            rows, history[-1].fields, [("data",)], Predicate(where, history if is_typed else None)
        )
        return [
            json.loads(row.body) if row.is_shared else "undecided" if row.is_undecided else "one person's"
            for row in sorted(found.collect(), key=lambda row: row.physical_offset)
        ]

    others = change("UPDATE", "paid", 2, 3, old=[{"id": 9}, {}], emails=["a", "b"])
    in_either = f"{bought_by(ALICE)} OR exists(old, item -> item.buyer = '{ALICE}')"
    assert (
        split(in_either)
        == split(f"body_text LIKE '%{ALICE}%'", False)
        == [others, "one person's", "undecided"]
    )
    # The second message has as many addresses as rows, but an address does not belong to a row.
    assert split("array_contains(emails, 'a')") == ["undecided"] * 3
    assert split(f"{bought_by(ALICE)} OR ({bought_by(BOB)} AND {bought_by(CAROL)})")[0] == "undecided"


def test_remainder_keeps_exact_values(harness):
    orders = Scenario(harness(), "id INT")
    orders.append({"id": 1})
    snapshot, spark = orders.store.snapshot(), orders.store.spark
    item = "STRUCT<who: STRING, at: TIMESTAMP, sum: DECIMAL(30, 10), raw: BINARY, counts: MAP<INT, DOUBLE>>"
    fields = StructType.fromDDL(f"`a.b` STRUCT<rows: ARRAY<{item}>>")
    recorded = read_histories(snapshot)[TOPIC][-1]
    history = [SimpleNamespace(topic=TOPIC, format=recorded.format, options=recorded.options, fields=fields)]
    moment = datetime(2026, 1, 2, 3, 4, 5, 678_901, UTC)
    items = [
        (who, moment, Decimal("12345678901234567890.0123456789"), b"\xff\0", {7: 0.1}) for who in (ALICE, BOB)
    ]
    message = ViewReader(snapshot).frame("messages").select(F.struct("*").alias("message"))
    message = message.withColumn("body_error", F.lit(None).cast("string"))
    rows = spark.createDataFrame([((items,),)], fields).crossJoin(message)

    predicate = Predicate(f"exists(`a.b`.rows, item -> item.who = '{ALICE}')", history)
    remainders = split_messages(rows, fields, [("a.b", "rows")], predicate).where("is_shared")
    (decoded,) = typed_remainders(remainder_messages(remainders), history).collect()
    assert (decoded["a.b"].rows, decoded.body_error) == (rows.first()["a.b"].rows[1:], None)


def test_other_rows_and_deletions_survive(harness, tmp_path):
    current = Scenario(harness(), SCHEMA)
    every, lagging = (Scenario(current.harness, to=str(tmp_path / name)) for name in ("every", "lagging"))
    current.append(*(change("INSERT", "open", key) for key in (1, 2, 3, 4)))
    lagging.materialize(*UPSERT)
    shared = current.append(change("UPDATE", "paid", 1, 2, 5), change("DELETE", "open", 3, 4))
    current.materialize(*UPSERT)
    every.materialize("--select", SELECT)
    offsets = tuple(row.physical_offset for row in shared)

    preview = current.harness.job("erase", START_MS, "--where", "true", "--reason", "ticket 1", "--dry-run")
    assert (preview.result["shared"], preview.result["unsplit"]) == ([], list(offsets))
    assert f"physical_offset {offsets[0]}, {offsets[1]}" in preview.stderr
    refused = current.harness.job("erase", START_MS, "--where", "true", "--reason", "ticket 1", exit_status=1)
    assert (refused.result["error_code"], current.api.erasures.count()) == ("ERASURE_COVERS_OTHERS", 0)
    result = erase(current, ALICE, purge=True)
    assert (result.erased, result.shared, result.unsplit, result.state) == (4, offsets, (), "complete")
    assert files_with(ALICE, tmp_path) == []
    assert every.values("id", "status") == [(2, "open"), (3, "open"), (2, "paid"), (5, "paid"), (3, "open")]
    assert current.state("id", "status") == {2: "paid", 5: "paid"}
    lagging.materialize()
    current.materialize("--rebuild")
    assert current.state("id", "status") == lagging.state("id", "status") == {2: "paid", 5: "paid"}
    assert current.api.validate(suite=["targets", "erasures"]).broken == 0


def test_remainders_are_replicated_and_erased_in_turn(harness, tmp_path):
    old = Scenario(harness(), SCHEMA)
    old.put(change("INSERT", "open", 1, 2, 3))
    old.materialize(*UPSERT)
    erase(old, ALICE, purge=False)
    new = Scenario(slave_of(old.harness, tmp_path / "slave"), to=str(tmp_path / "on-slave"))
    new.materialize(*UPSERT)
    assert new.values("id") == [2, 3]

    by_key = old.api.erase(f"array_contains(keys, '{BOB}')", "ticket 2", dry_run=True)
    assert (by_key.erased, "shared messages of Orders" in by_key.out_of_reach[0]) == (0, True)
    result = erase(old, BOB, purge=True)
    assert (result.erased, result.shared, result.state) == (1, (0,), "complete")
    assert old.values("id") == new.values("id") == [3]
    assert {*files_with(ALICE, tmp_path), *files_with(BOB, tmp_path)} == {"input-1.jsonl"}


def test_rows_survive_an_erasure_before_the_take_over(harness, tmp_path):
    old = Scenario(harness(), SCHEMA)
    old.put(change("INSERT", "open", 1, 2))
    new = Scenario(slave_of(old.harness, tmp_path / "slave"), to=old.to)
    old.materialize(*UPSERT)  # the slave never learns of the target
    fail_over(new.harness, START_MS)
    new.harness.job("maintain", START_MS, "--forget-replica", old.store.uri, "--scheduled")
    assert erase(new, ALICE, purge=True).shared == (0,)
    new.materialize("--take-over")
    assert (new.values("id"), files_with(ALICE, new.to)) == ([2], [])


def test_concurrent_erasure_of_the_same_message_is_refused(harness, monkeypatch):
    """The winner cannot open the target while it searches, and keeps the other rows all the same."""
    orders = Scenario(harness(), SCHEMA)
    orders.append(change("INSERT", "open", 1, 2, 3))
    orders.materialize(*UPSERT)
    new = journal.Erasure.new

    def unreadable(spark, uri):
        raise OSError(f"{uri} timed out")

    def overtaken(*arguments):
        monkeypatch.setattr(journal.Erasure, "new", new)
        monkeypatch.setattr("commitlake.pipelines.maintenance.erase.shared.Target", unreadable)
        assert erase(orders, BOB).shared == (0,)
        return new(*arguments)

    monkeypatch.setattr(journal.Erasure, "new", overtaken)
    with pytest.raises(StoreError) as raised:
        erase(orders, ALICE)
    assert (raised.value.code, orders.values("id")) == ("CONCURRENT_ERASURE", [1, 3])


def test_expired_rows_are_erased_one_by_one(harness):
    orders = Scenario(harness(topicReservedTime=f"{TOPIC}:1", topicExpiryEnable="true"), SCHEMA)
    orders.put(change("INSERT", "open", 1, 2, 3), change("INSERT", "open", 5))
    orders.materialize(*UPSERT)
    erase(orders, ALICE, purge=True)
    orders.harness.job("dispatch", START_MS)
    orders.api.maintain(force=True, now_ms=START_MS + DAY_MS)
    assert [row.body for row in orders.store.remainders.collect()] == [None]

    result = erase(orders, BOB, expired_where={orders.to: f"buyer = '{BOB}'"}, purge=True)
    assert (result.expired, result.state) == (1, "complete")
    assert files_with(BOB, orders.to) == files_with(BOB, orders.store.uri) == []
    orders.materialize("--rebuild")
    assert orders.values("id") == [3, 5]
    assert orders.api.validate(suite="erasures").broken == 0


def test_order_by_holds_in_erased_messages(harness):
    orders = Scenario(harness(), "data ARRAY<STRUCT<id: INT, status: STRING, v: INT, buyer: STRING>>")

    def changes(*rows):
        return {"data": [dict(zip(("id", "status", "v", "buyer"), row, strict=True)) for row in rows]}

    orders.append(
        changes((4, "open", 1, CAROL)),
        changes((1, "open", 1, ALICE), (2, "paid", 2, BOB), (2, "open", 1, BOB)),
        changes((4, "gone", 2, ALICE)),
    )
    select = "SELECT item.* FROM topic_orders LATERAL VIEW explode(data) AS item"
    orders.materialize(
        "--select", select, "--upsert-key", "id", "--order-by", "v", "--delete-where", "status = 'gone'"
    )
    erase(orders, ALICE)
    assert orders.state("id", "status") == {2: "paid"}
    orders.materialize("--rebuild")
    assert orders.state("id", "status") == {2: "paid"}  # the erased deletion of key 4 still counts
