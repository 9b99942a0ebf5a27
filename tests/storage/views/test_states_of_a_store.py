"""`message_states` after real operations: in the library, in `sql` and in a registered catalog."""

import json
from pathlib import Path

import pytest

from commitlake import ConsumeStatus, Store
from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.monitoring.ui.results import find_messages
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition
from tests.harness import START_MS, apply_retention
from tests.reading.query.test_key_positions import TENANT, key_of, leave_behind, positions_of

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def charge(message):
    if message.body == b"declined":
        raise ValueError("card declined")
    return ConsumeStatus.CONSUME_SUCCESS


def invoice(key, **more):
    return {"topic": "invoices", "unique_key": key, "body": key, "deliver_at_ms": START_MS + 1_000, **more}


def states(store):
    rows = store.message_states.where("topic = 'invoices'").collect()
    assert len(rows) == len({row.unique_key for row in rows})
    return {row.unique_key: (row["group"], row.state, row.attempts, row.error) for row in rows}


@pytest.fixture
def registered(spark):
    yield "states_of_a_store"
    spark.sql("DROP DATABASE IF EXISTS states_of_a_store CASCADE")


def test_states_follow_a_billing_run(harness, registered, production_engine):
    one = harness()
    store = Store(one.store.spark, one.store.uri)
    later = invoice("later", deliver_at_ms=START_MS + HOUR_MS)
    one.put(START_MS, *map(invoice, ("paid", "declined", "withdrawn", "private")), later)
    store.cancel("invoices", "withdrawn", now_ms=START_MS)
    assert states(store)["paid"] == (None, "scheduled", 0, None)

    one.job("run_cycle", START_MS + 2_000, "--no-maintain")
    group = ("--group", "billing", "--topic", "invoices", "--listener", f"{__name__}:charge")
    one.job("consume", START_MS + 2_000, *group, "--from", "first", "--max-reconsume-times", 0)
    one.job("erase", START_MS + 2_000, "--where", "body_text = 'private'", "--reason", "request")
    error = "ValueError: card declined"
    assert states(store) == {
        "paid": ("billing", "consumed", 1, None),
        "declined": ("billing", "dead_lettered", 1, error),
        "withdrawn": ("billing", "cancelled", 0, None),
        "later": ("billing", "scheduled", 0, None),
        None: ("billing", "erased", None, None),
    }

    one.job(
        "redrive", START_MS + 3_000, "--where", "topic = '%DLQ%billing'", "--all-groups"
    )  # not dispatched
    query = "SELECT state, count(*) AS n FROM {}message_states WHERE `group` = 'billing' GROUP BY state"
    expected = dict.fromkeys(("consumed", "redriven", "cancelled", "scheduled", "erased"), 1)
    printed = one.job("sql", START_MS + 3_000, query.format(""), "--output", "json").lines
    assert {row["state"]: row["n"] for row in map(json.loads, printed)} == expected
    store.register(database=registered)
    assert dict(store.spark.sql(query.format(f"{registered}.")).collect()) == expected


def test_cancel_browser_and_catalog_see_the_messages_that_keys_have_left_behind(harness, registered):
    one = harness()
    store = Store(one.store.spark, one.store.uri)
    sent = {"topic": "invoices", "queue_id": 0}
    keys = ("slow0", "fast1", "slow2", "fast3", "fast4", "fast5")
    one.put(START_MS, *(sent | {"unique_key": key, "properties": {"tenant": key[:4]}} for key in keys))
    slow = KeyPosition(key_of(store.spark, "slow"), TENANT, 0, 3, waiting=2)
    leave_behind(one.store, "billing", ("invoices", 0), positions_of(5, slow, listed=[3]))

    page = find_messages(store.snapshot(), SearchRequest(topic="invoices", group="billing", view="unread"))
    assert {each.record.queue_offset: each.status.state for each in page.messages} == dict.fromkeys(
        (0, 2, 3, 5), "waiting"
    )
    by_key = store.cancel("invoices", ["slow0", "fast1"], now_ms=START_MS)
    assert (by_key.cancelled, by_key.unmatched) == (1, 1)
    by_tenant = store.cancel(where="properties['tenant'] = 'fast'", group="billing", now_ms=START_MS)
    assert (by_tenant.cancelled, by_tenant.too_late) == (2, 2)
    store.register(database=registered)
    rows = store.spark.sql(f"SELECT unique_key FROM {registered}.message_states WHERE state = 'waiting'")
    assert rows.collect() == [("slow2",)]


def test_message_keeps_its_state_when_retention_appends_it_again(harness):
    one = harness(mappedFileSizeCommitLog=4096)
    store = Store(one.store.spark, one.store.uri)
    one.put(START_MS, invoice("later", deliver_at_ms=START_MS + 9 * HOUR_MS))
    one.put(START_MS, *[{"topic": "filler", "body": "x" * 3_000}] * 3)
    one.job("dispatch", START_MS)
    apply_retention(store.uri, START_MS + 2 * HOUR_MS, 1)
    assert [row.purpose for row in one.by_key("later")] == ["roll"]
    assert states(store) == {"later": (None, "scheduled", 0, None)}


def test_filter_on_topic_and_time_skips_files(harness, registered):
    one = harness()
    store = Store(one.store.spark, one.store.uri)
    one.put(START_MS, {"topic": "invoices"})
    one.put(START_MS + HOUR_MS, {"topic": "orders"})
    skipped = list(Path(store.uri, "commitlog").glob("segment=*/*.parquet"))
    one.put(START_MS + HOUR_MS, {"topic": "invoices", "unique_key": "now"})
    one.put(START_MS + HOUR_MS, invoice("later", deliver_at_ms=START_MS + 2 * HOUR_MS))
    store.register(database=registered)
    assert len(skipped) == 2
    for file in skipped:
        file.unlink()

    for view in (store.message_states, store.spark.table(f"{registered}.message_states")):
        rows = view.where(f"topic = 'invoices' AND store_timestamp >= {START_MS + 1}").collect()
        assert {row.unique_key: row.state for row in rows} == {"now": "stored", "later": "scheduled"}
