"""Erasures and targets after a failover or a restore."""

import shutil

import pytest

from commitlake import StoreError
from tests.harness import START_MS
from tests.lake.scenario import DAY_MS, TOPIC, Scenario
from tests.maintenance.erase.scan import files_with
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_replicate import slave_of

pytestmark = pytest.mark.slow

MARKER, SCHEMA = "zqalice", "id INT, name STRING"
ALICE, BOB = {"id": 1, "name": MARKER}, {"id": 2, "name": "bob"}


def erase(orders, **options):
    return orders.api.erase(f"name = '{MARKER}'", "ticket 1", topic=TOPIC, **options)


def copy_of(orders):
    return Scenario(orders.harness.copied("copy"), to=orders.to)


def test_take_over_and_registering_again_apply_complete_erasures(harness):
    old = Scenario(harness(), SCHEMA)
    old.append(ALICE, BOB)
    new = copy_of(old)
    old.materialize()
    unregistered = Scenario(new.harness)
    unregistered.materialize()
    unregistered.materialize("--unregister")
    assert erase(new, purge=True).state == "complete"

    new.materialize("--take-over")
    unregistered.api.materialize(to=unregistered.to)
    for each in (new, unregistered):
        assert (each.values("name"), files_with(MARKER, each.to)) == (["bob"], [])
    version = new.target.version.version
    new.materialize()
    assert new.target.version.version == version


def test_replaced_files_of_a_lost_log_are_purged(harness):
    old = Scenario(harness(), SCHEMA)
    old.append(BOB)
    restored = copy_of(old)
    old.append(ALICE)
    old.materialize()
    restored.materialize("--take-over", "--rebuild")
    assert files_with(MARKER, old.to) != []
    result = erase(restored, purge=True)
    assert (result.erased, result.state, files_with(MARKER, old.to)) == (0, "complete", [])
    assert restored.values("name") == ["bob"]


def test_erasure_waits_for_the_rebuild_after_a_restore(harness):
    orders = Scenario(harness(), SCHEMA)
    orders.append(BOB)
    orders.materialize()
    backup = copy_of(orders).store.uri
    orders.append(ALICE)
    orders.materialize()
    shutil.rmtree(orders.store.uri)
    shutil.copytree(backup, orders.store.uri)
    assert "--rebuild" in erase(orders, purge=True).waiting_for[0]
    orders.materialize("--rebuild")
    assert (erase(orders, purge=True).state, files_with(MARKER, orders.to)) == ("complete", [])


def test_message_at_an_erased_offset_of_another_epoch_stays(harness, tmp_path):
    old = Scenario(harness(mappedFileSizeCommitLog="1024"), SCHEMA)
    old.put({"id": 0})
    new = Scenario(slave_of(old.harness, tmp_path / "slave"))
    lost = old.put(ALICE)["first_offset"]
    erase(old, purge=False)
    fail_over(new.harness, START_MS)
    assert new.put(BOB, *({"id": key} for key in range(3, 12)), now=START_MS + 1)["first_offset"] == lost
    old.harness.job("replicate", START_MS + 1, "--master", new.store.uri)
    new.materialize()
    new.harness.job("dispatch", START_MS + 1)
    assert new.api.maintain(retention_hours=1, now_ms=START_MS + DAY_MS).segments_expired > 0

    # Both apply the erasure to the target again.
    new.api.maintain(now_ms=START_MS + DAY_MS)
    assert erase(new, purge=True).state == "complete"
    assert new.values("id") == [0, *range(2, 12)]
    assert new.api.validate(suite="erasures").broken == 0


def test_new_slave_knows_that_a_topic_has_expired(harness, tmp_path):
    old = Scenario(harness(topicReservedTime=f"{TOPIC}:1", topicExpiryEnable="true"), SCHEMA)
    old.put(ALICE, BOB)
    old.materialize("--select", "id, name")
    old.harness.job("dispatch", START_MS)
    assert old.api.maintain(force=True, now_ms=START_MS + DAY_MS).messages_expired == 2
    slave = slave_of(old.harness, tmp_path / "slave")
    new = Scenario(slave, to=old.to)
    fail_over(slave, START_MS)
    slave.job("maintain", START_MS, "--forget-replica", old.store.uri, "--scheduled")
    new.materialize("--take-over")

    with pytest.raises(StoreError) as raised:
        erase(new)
    assert raised.value.code == "EXPIRED_DATA_NOT_SEARCHED"
    assert erase(new, expired_where={new.to: f"name = '{MARKER}'"}, purge=True).state == "complete"
    assert (new.values("name"), files_with(MARKER, new.to)) == (["bob"], [])
