"""Current-state targets."""

import pytest
from deltalake import DeltaTable

from tests.harness import START_MS, raw
from tests.reading.materialize.scenario import READERS, TOPIC, Scenario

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
    assert counts(orders.materialize()) == (2, 1, 0, 0)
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
