"""A topic's table is inexact while it is known to be wrong, and a stray value does not change a column's type."""

import json
from contextlib import suppress

import pytest

from commitlake import PartialFailureError, Store, StoreError
from commitlake.pipelines.lake.targets.doubts import NONE, DoubtMarks, TopicLosses
from commitlake.pipelines.lake.topics.overtaking import after_outages, may_be_overtaken
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from tests.harness import START_MS
from tests.lake.scenario import Scenario
from tests.monitoring.metrics.test_metrics import samples
from tests.workflows.sync.lakes import query


def verdict(store):
    (table,) = store.tables().tables
    return table.code or table.status


def test_rebuild_forgets_only_the_findings_that_it_reads_again():
    marks = DoubtMarks().with_findings(10, None).with_findings(50, 60)
    assert (marks.skipped_at, marks.reordered_at) == (10, 60)
    assert marks.rederived_from(20) == DoubtMarks(skipped_at=10, reordered_at=NONE)


def test_only_refreshes_around_an_outage_search_for_overtaken_changes():
    marks, searched = DoubtMarks(), []
    for start, outages in enumerate([0, 0, 1, 1, 2, 2, 4, 4]):
        searched += [(start, marks.ordered_to)] * may_be_overtaken(marks, outages, replays=False)
        marks = after_outages(marks, outages, start)
    assert searched == [(2, 1), (3, 1), (4, 1), (6, 5)]


def test_accepted_loss_hides_no_later_one():
    accepted = TopicLosses(3, 100, 200)
    assert accepted.since(accepted) == TopicLosses()
    assert TopicLosses(4, 100, 200).since(accepted) == TopicLosses(4, 100)
    assert TopicLosses(3, 100, 300).since(accepted) == TopicLosses(gap_ms=300)


@pytest.mark.slow
def test_upsert_with_an_undecodable_update_is_inexact(harness):
    orders = Scenario(harness(), "id INT, amount INT")
    orders.append({"id": 1, "amount": 1}, {"id": 1, "amount": 2**40})
    orders.materialize("--upsert-key", "id", "--delete-where", "amount = 0")
    assert verdict(orders.api) == "TARGET_CHANGE_SKIPPED"
    orders.record("id INT, amount BIGINT")
    orders.materialize()
    assert (verdict(orders.api), orders.state("id", "amount")) == ("ok", {1: 2**40})
    orders.append(b"not JSON")
    orders.materialize("--accept-gaps")  # too early for that message
    assert verdict(orders.api) == "TARGET_CHANGE_SKIPPED"
    orders.materialize("--accept-gaps", "--rebuild")
    assert verdict(orders.api) == "ok"


@pytest.mark.slow
def test_outage_and_loss_make_an_upsert_inexact(cluster, spark, store, tmp_path):
    api, to = Store(spark, store.uri), str(tmp_path / "current")
    cluster.create("Orders")
    api.set_body_schema("Orders", "id INT, status STRING")

    def send(broker, second, key, status):
        broker.add("Orders", 0, json.dumps({"id": key, "status": status}), stored_ms=START_MS + second * 1000)

    def refresh(**options):
        with suppress(PartialFailureError):  # a broker is down
            api.archive(cluster.address, "Orders")
        api.materialize("Orders", to=to, upsert_key="id", **options)
        return verdict(api)

    send(cluster.b, 1, 1, "new")
    assert refresh() == "ok"
    send(cluster.b, 2, 1, "paid")
    send(cluster.b, 2, 2, "new")
    cluster.advertised["broker-b"] = None
    send(cluster.a, 3, 1, "shipped")
    assert refresh() == "ok"
    cluster.advertised.clear()
    assert refresh() == "TARGET_OUT_OF_ORDER"
    assert query(to, "id, status", "id") == [(1, "paid"), (2, "new")]
    send(cluster.a, 4, 1, "shipped")
    assert refresh(rebuild=True) == "ok"

    for second in (5, 6):
        send(cluster.a, second, 3, "new")
    cluster.a.min_offsets["Orders", 0] = 3
    assert refresh() == "TARGET_MESSAGES_LOST"
    with pytest.raises(StoreError, match=r"deleted 1 message of Orders.*--accept-gaps"):
        api.tables(wait_until=START_MS, timeout=0)
    api.materialize(to=to, accept_gaps=True)
    assert api.tables(wait_until=START_MS, timeout=0).problems == 0


@pytest.mark.slow
def test_stray_text_costs_only_its_own_value(cluster, spark, store, tmp_path):
    api, lake = Store(spark, store.uri), tmp_path / "lake"
    cluster.create("Orders", brokers="a")

    def sync(*orders):
        cluster.a.add(
            "Orders", 0, *(json.dumps({"amount": amount, "postcode": code}) for amount, code in orders)
        )
        result = api.sync(cluster.address, to=lake)
        return result.body_errors, result.total_body_errors

    assert sync(*((1, 10_000 + n) for n in range(200))) == (0, 0)
    assert [sync((5_000, "SW1A 1AA")), sync()] == [(1, 1), (0, 1)]
    error = 'the field postcode is not of type bigint: "SW1A 1AA"'
    totals = "sum(amount), count(postcode), max(postcode), count(body_error), max(body_error)"
    assert query(lake / "Orders", totals, "1") == [(5_200, 200, 10_199, 1, error)]
    assert [each.body_errors for each in api.tables().tables] == [1]
    (version,) = read_histories(api.snapshot())["Orders"]
    assert (version.established, verdict(api)) == ({("postcode",)}, "ok")
    assert [key[0] for key in samples(api.metrics().text) if "body_error" in key[0]] == [
        "target_last_body_error_timestamp_seconds"
    ]
