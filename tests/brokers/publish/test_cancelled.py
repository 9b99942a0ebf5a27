"""`publish` leaves out cancelled messages."""

import pytest

from commitlake import PartialFailureError, Store
from commitlake.pipelines.brokers.publish import relay, replay
from commitlake.pipelines.brokers.publish.publisher import Publisher
from commitlake.schemas import SKIPS
from tests.harness import START_MS, raw
from tests.storage.log.test_cancelled import cancel_records

pytestmark = pytest.mark.slow


def cancel_after_first_send(monkeypatch, scenario, *records):
    send, pending = Publisher.send, [records]

    def sending(*given):
        progress = send(*given)
        if pending:
            cancel_records(scenario.store, START_MS, *pending.pop())
        return progress

    monkeypatch.setattr(Publisher, "send", sending)


def test_replay_leaves_out_what_no_group_needs(cluster, harness, spark, monkeypatch):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    cluster.create("T", brokers="a")
    everywhere, in_g = scenario.append({"body": b"everywhere"}, {"body": b"in g"})
    failed = {"origin_offset": in_g.physical_offset, "properties": raw(RETRY_TOPIC="T")}
    *_, late = scenario.append(
        {"body": b"dead in g", "topic": "%DLQ%g", **failed},
        {"body": b"retry in g", "topic": "%RETRY%g", **failed},
        {"body": b"dead in h", "topic": "%DLQ%h", **failed},
        {"body": b"late"},
    )
    cancel_records(scenario.store, START_MS, (everywhere.physical_offset, None), (in_g.physical_offset, "g"))
    # Two windows, of which the second has only the last message.
    monkeypatch.setattr(replay, "BUCKET_BYTES", late.physical_offset)
    monkeypatch.setattr(replay, "WINDOW_MESSAGES", 2)
    cancel_after_first_send(monkeypatch, scenario, (late.physical_offset, None))

    first, second = (store.publish(cluster.address, where="body_text <> ''") for _ in range(2))
    assert (first.matched, first.published, first.already, first.cancelled) == (6, 2, 0, 4)
    assert (second.matched, second.published, second.already, second.cancelled) == (6, 0, 2, 4)
    assert sorted(cluster.a.bodies("T", 0)) == ["dead in h", "in g"]


def test_relay_records_what_it_leaves_out(cluster, harness, spark, monkeypatch):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    cluster.create("T", brokers="a")
    bodies = ("first", "everywhere", "in relay", "in g", "late")
    scenario.fill(START_MS, *({"topic": "T", "queue_id": 0, "body": body} for body in bodies))
    first, everywhere, in_relay, in_g, late = (row.physical_offset for row in scenario.rows())
    cancel_records(scenario.store, START_MS, (everywhere, None), (in_relay, "relay"), (in_g, "g"))
    monkeypatch.setattr(relay, "FETCH_MESSAGES", 4)
    cluster.a.fault = lambda *_: (16,)
    with pytest.raises(PartialFailureError):
        store.publish(cluster.address, group="relay", topic="T")

    cluster.a.fault = None
    cancel_after_first_send(monkeypatch, scenario, (first, None), (late, None))
    result = store.publish(cluster.address, group="relay", topic="T")
    assert (result.published, result.skipped, result.cancelled) == (2, 0, 3)
    assert cluster.a.bodies("T", 0) == ["first", "in g"]
    skips = scenario.store.read(SKIPS).select("source_offset", "group", "reason").collect()
    assert sorted(skips) == [(offset, "relay", "cancelled") for offset in (everywhere, in_relay, late)]
