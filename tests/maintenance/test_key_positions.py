"""The upkeep of a store allows for the messages that a group with `fair_by` has finished above its offset."""

import pytest

from commitlake import Store
from commitlake.pipelines.maintenance.erase.reach import out_of_reach
from commitlake.pipelines.maintenance.retention.groups import describe_unread, first_unread_segments
from commitlake.pipelines.maintenance.retention.losses import group_losses
from commitlake.pipelines.messaging.consume.offsets.committed import (
    plan_in_flight,
    plan_reset,
    plan_retry_positions,
)
from commitlake.pipelines.reading.query.fronts import count_finished
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition, ReadQueue
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.encodings.waits import Wait
from commitlake.pipelines.storage.metadata.group_offsets import plan_restart_offsets
from commitlake.pipelines.storage.store.commit import commit
from commitlake.schemas import FINISHED_AHEAD, IN_FLIGHT, KEY_POSITIONS, OFFSET_HISTORY
from tests.harness import START_MS, raw
from tests.maintenance.retention.test_cancellations import append
from tests.reading.query.test_key_positions import TENANT, key_of, leave_behind, positions_of

pytestmark = pytest.mark.slow


@pytest.fixture
def fair(harness, spark):
    """Group g has finished the offsets 3 and 5 of eight. Tenant a has the even ones."""
    scenario = harness()
    scenario.fill(
        START_MS, *({"topic": "T", "queue_id": 0, "properties": {"tenant": each}} for each in "abababab")
    )
    Store(spark, scenario.store.uri).subscribe(group="g", topic="T")
    lagging = KeyPosition(key_of(spark, "a"), TENANT, 0, 6, waiting=3)
    leave_behind(scenario.store, "g", ("T", 0), positions_of(6, lagging, listed=[1]))
    return scenario


def test_finished_messages_are_no_losses(fair):
    store, retries = fair.store, ("%RETRY%g", 0)
    fair.append(*({"topic": retries[0], "properties": raw(RETRY_TOPIC=topic)} for topic in "TUTT"))
    fair.job("dispatch", START_MS)
    surveyed = {retries: RetryPositions(4, {"T": 0, "U": 1})}
    commit(store, lambda at: plan_retry_positions(at, "g", surveyed, START_MS))
    leave_behind(store, "g", retries, positions_of(3, listed=[0]), origin="T")
    assert group_losses(store.snapshot(), 0) == {"g": {"unread": 6, "retries": 3, "dead_letters": 0}}


def test_retention_waits_for_a_lagging_key(fair):
    snapshot = fair.store.snapshot()
    unread = first_unread_segments(snapshot, 0, 0)
    assert [(each.group, each.topic) for each in unread] == [("g", "T")]
    assert "consumer-status --group g" in describe_unread(snapshot, unread)


def test_export_warns_of_the_messages_that_a_broker_repeats(fair, tmp_path):
    assert count_finished(fair.store.snapshot()) == {("g", ReadQueue("T", 0)): 2}
    assert (
        "up to 2 messages"
        in fair.commitlake("export_store", "--store", fair.store.uri, "--to", tmp_path / "broker").stderr
    )


def test_erasure_names_a_group_that_has_read_above_its_offset(fair):
    places = list(out_of_reach(fair.store.snapshot(), fair.store.commitlog.where("queue_offset = 3")))
    assert "whatever these consumer groups did with them: g" in places
    assert sum("key_positions" in place for place in places) == 1


def test_validation_finds_a_front_beyond_the_queue(fair, monkeypatch):
    monkeypatch.setenv("COLUMNS", "240")  # a narrower table wraps the findings
    leave_behind(fair.store, "h", ("T", 0), positions_of(9, listed=[1]))
    printed = fair.commitlake(
        "validate", "--store", fair.store.uri, "--suite", "offsets", "--suite", "settings"
    ).stderr
    assert "group h in queue T:0 is at offset 9; the queue ends at 8" in printed
    assert "group g" not in printed
    assert "rows with the key" not in printed


def test_topic_that_a_broker_has_recreated_keeps_no_finished_messages(store):
    for topic in "TU":
        leave_behind(store, "g", (topic, 0), positions_of(9, listed=[1]))
        append(store, FINISHED_AHEAD, ("h", topic, 0, "", 0, 3, 8), key="h")
    commit(store, lambda at: plan_restart_offsets(at, {"T"}, (), START_MS))
    assert [
        row.topic for table in (KEY_POSITIONS, FINISHED_AHEAD) for row in store.snapshot().rows(table)
    ] == ["U", "U"]


def test_topic_that_a_broker_has_recreated_keeps_no_resets_or_attempts(store):
    queues = [("T", 0), ("U", 0)]
    commit(store, lambda at: plan_reset(at, "g", dict.fromkeys(queues, 5), START_MS))
    commit(store, lambda at: plan_in_flight(at, "g", dict.fromkeys(queues, (Wait(5, 2, START_MS),)), ()))
    commit(store, lambda at: plan_restart_offsets(at, {"T"}, (), START_MS))
    snapshot = store.snapshot()
    assert [row.topic for table in (OFFSET_HISTORY, IN_FLIGHT) for row in snapshot.rows(table)] == ["U", "U"]
