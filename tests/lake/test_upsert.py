"""Current-state targets."""

import shutil

import pytest
from deltalake import DeltaTable

from commitlake.pipelines.lake.topics.deleted_keys import with_key_hash
from tests.harness import START_MS, raw
from tests.lake.scenario import DAY_MS, READERS, TOPIC, Scenario, expire_segments

pytestmark = pytest.mark.slow

SCHEMA = "id INT, status STRING"
UPSERT = ("--upsert-key", "id", "--delete-where", "status = 'gone'")


def changes(**statuses):
    return [{"id": int(key[1:]), "status": status} for key, status in statuses.items()]


def counts(result):
    return tuple(result[name] for name in ("written", "deleted", "skipped", "body_errors"))


def test_newest_row_per_key(harness):
    orders = Scenario(harness(), SCHEMA)
    orders.append(*changes(k1="new", k2="new", k3="gone"), *changes(k1="paid"), b"bad", {"status": "no key"})
    assert counts(orders.materialize(*UPSERT)) == (2, 0, 2, 1)
    untouched = set(DeltaTable(orders.to).file_uris())
    orders.append(*changes(k4=None))
    assert counts(orders.materialize()) == (1, 0, 0, 0)
    assert untouched < set(DeltaTable(orders.to).file_uris())

    orders.record("id BIGINT, status STRING, note STRING")
    orders.append(*changes(k2="gone", k3="back", k4="new", k5="gone"))
    run = orders.harness.commitlake("materialize", "--store", orders.store.uri)
    assert counts(run.result) == (2, 1, 0, 0)
    assert f"{orders.to}: 2 rows written and 1 deleted" in run.stderr
    orders.record("id BIGINT, status STRING, note STRING, extra INT")
    orders.append(*changes(k3="paid"))
    assert counts(orders.materialize()) == (1, 0, 0, 0)
    for read in READERS:
        found = sorted((row["id"], row["status"]) for row in read(orders.to))
        assert found == [(1, "paid"), (3, "paid"), (4, "new")], read.__name__


def test_resent_message_does_not_overwrite_newer_state(harness):
    orders = Scenario(harness(), SCHEMA)
    orders.put(*changes(k1="new", k2="new", k3="new"))
    orders.put(*changes(k2="elsewhere", k4="elsewhere"), topic="Staging")
    orders.put(*changes(k1="paid", k2="gone"))
    orders.materialize(*UPSERT)
    old = "body_text LIKE '%new%' OR topic = 'Staging'"
    assert (
        orders.harness.job("redrive", START_MS, "--where", old, "--to-topic", TOPIC).result["redriven"] == 5
    )
    # A broker's retry of the first message, as an import has it.
    first_id = orders.api.messages.where("physical_offset = 0").first()
    orders.append(
        *changes(k1="new"),
        properties=raw(ORIGIN_MESSAGE_ID=first_id.message_id),
        store_host=first_id.store_host,
    )
    assert counts(orders.materialize()) == (1, 0, 0, 0)
    expected = {1: "paid", 3: "new", 4: "elsewhere"}
    assert orders.state("id", "status") == expected
    orders.materialize("--rebuild")
    assert orders.state("id", "status") == expected


def versioned(*texts):
    """Build bodies from texts such as "1 paid 7": the key, the status and the version."""
    return [{"id": int(key), "status": status, "v": int(v)} for key, status, v in map(str.split, texts)]


def test_older_change_never_wins(harness):
    orders = Scenario(harness(mappedFileSizeCommitLog="4096"), f"{SCHEMA}, v INT")
    orders.put(*versioned("1 shipped 3", "1 paid 2", "2 gone 5", "3 gone 5", "4 new 1"), {"id": 5})
    assert orders.error("--order-by", "v") == "CONFLICTING_OPTIONS"
    assert orders.error(*UPSERT, "--order-by", "version") == "INVALID_TARGET_COLUMN"
    assert counts(orders.materialize(*UPSERT, "--order-by", "v")) == (2, 0, 1, 0)

    # The deletions outlive their messages, an erasure's purge and a wider key.
    later = START_MS + 9 * DAY_MS
    orders.api.send("Other", "x" * 3_900, force_clock=True, now_ms=later)
    orders.materialize()
    orders.api.dispatch()
    expire_segments(orders.harness, later, hours=72)
    assert orders.api.messages.where(f"topic = '{TOPIC}'").isEmpty()
    assert orders.api.erase("topic = 'Other'", "ticket 1", purge=True, now_ms=later).state == "complete"
    orders.record("id BIGINT, status STRING, v BIGINT")
    orders.put(*versioned("1 gone 2", "2 paid 4", "3 back 6", "4 tied 1", "6 gone 2"), now=later)
    assert counts(orders.materialize()) == (2, 0, 0, 0)
    orders.put(*versioned("6 new 1"), now=later)
    assert counts(orders.materialize()) == (0, 0, 0, 0)
    assert orders.api.validate(suite=["targets"]).broken == 0
    for read in READERS:
        found = sorted((row["id"], row["status"]) for row in read(orders.to))
        assert found == [(1, "shipped"), (3, "back"), (4, "tied")], read.__name__

    # The expired row of key 1 becomes a deletion, which is newer than this retained change.
    orders.put(*versioned("1 paid 2"), now=later)
    orders.materialize("--rebuild", "--delete-where", "status IN ('gone', 'shipped')")
    assert orders.state("id", "status") == {3: "back", 4: "tied"}
    shutil.rmtree(f"{orders.to}/_delta_log/.deleted_keys")
    orders.put(*versioned("7 new 1"), now=later)
    assert orders.error() == "TARGET_MODIFIED"


def test_key_hash_survives_widening(spark):
    kinds = ("TINYINT", "BIGINT", "DECIMAL(12, 0)", "DECIMAL(12, 3)", "DOUBLE")
    rows = (spark.sql(f"SELECT CAST(key AS {kind}) AS key FROM VALUES (10), (1) AS t(key)") for kind in kinds)
    (hashes,) = {tuple(bytes(row[1]) for row in with_key_hash(each, ["key"]).collect()) for each in rows}
    assert len(set(hashes)) == 2
