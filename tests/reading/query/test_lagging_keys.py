"""The lag of a group with `fair_by`, and the keys that it lists."""

import pytest
from pyspark.sql import functions as F

from commitlake import Store
from commitlake.pipelines.messaging.consume.offsets.committed import (
    OffsetAdvance,
    plan_commit,
    plan_retry_positions,
)
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.monitoring.report import readers
from commitlake.pipelines.monitoring.report.overview import overview, sections
from commitlake.pipelines.monitoring.report.queries import run_queries
from commitlake.pipelines.reading.query.consumers import consumer_status
from commitlake.pipelines.reading.query.key_positions import fair_key
from commitlake.pipelines.reading.query.lagging_keys import (
    ABSENT,
    GONE,
    KEYS_LISTED,
    LaggingKey,
    lagging_keys,
    rank_keys,
)
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition, ReadQueue
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.views.fronts import KEY_HASH_SQL
from tests.harness import START_MS, raw
from tests.monitoring.report.page_rows import FULL, NOW, found
from tests.reading.query.test_key_positions import TENANT, key_of, leave_behind, positions_of

RETRIES, NASTY, HELD_MS = ("%RETRY%g", 0), "[b]<i>'", START_MS + 60_000


def key(key_hash, waiting, **more):
    return KeyPosition(key_hash, TENANT, 0, waiting, waiting=waiting, **more)


@pytest.mark.parametrize(("topic", "behind"), [(None, [11, 9]), ("T", [9, 7]), ("U", [4]), ("V", [])])
def test_keys_are_summed_over_queues_and_not_over_clients(topic, behind):
    queues = {
        ReadQueue("T", 0): positions_of(20, key(1, 3, in_blocks=2), key(2, 9), key(3, 0, held_until_ms=NOW)),
        ReadQueue("T", 0, "other client"): positions_of(20, key(2, 8)),
        ReadQueue("U", 0): positions_of(20, key(1, 4)),
        ReadQueue(*RETRIES, origin="T"): positions_of(20, key(1, 2)),
    }
    assert [each.behind for each in rank_keys(queues, NOW, topic)] == behind


def test_held_key_is_listed_after_those_that_are_further_behind():
    keys = [key(n, 100 + n) for n in range(2 * KEYS_LISTED)]
    positions = positions_of(500, *keys, key(-1, 1, held_until_ms=NOW + 1))
    ranked = rank_keys({ReadQueue("T", 0): positions}, NOW)
    assert [each.behind for each in ranked] == [*range(119, 109, -1), 1]
    assert ranked[-1].held_until_ms == NOW + 1


def test_report_blames_an_old_message_on_the_keys():
    lag = [FULL["lag"][0] | {"group": name} for name in ("ordinary", "fair")]
    keys = [LaggingKey("fair", "tenant", None, 7, None, ABSENT)]
    (groups,) = (
        each for each in sections(found(FULL | {"lag": lag}), NOW, keys=keys) if each.anchor == "groups"
    )
    assert [("ordinary" in each, readers.KEYS_TITLE in each) for each in groups.warnings] == [
        (True, False),
        (False, True),
    ]
    assert [(row["value"], row["behind"]) for row in groups.tables[-1].rows] == [(f"({ABSENT})", 7)]


def test_report_lists_no_key_that_is_newer_than_its_log(store):
    def interrupt():
        raise InterruptedError

    snapshot = store.snapshot()
    with pytest.raises(InterruptedError):
        overview(snapshot, NOW, interrupt)
    leave_behind(store, "g", ("T", 0), positions_of(9, key(7, 9, example_offset=0)))
    assert lagging_keys(snapshot, ["g"], NOW) == []


@pytest.mark.parametrize("name", ["a.b*", "DOMAIN\\Entity(\\"])
def test_property_name_is_no_pattern(spark, name):
    # An empty last value makes `fair_key` use its pattern too.
    rows = spark.range(1).select(
        F.lit(name).alias("log_property"), F.lit(f"{name}\x01v\x02{name}\x01\x02").alias("properties")
    )
    expected, *found = rows.select(
        F.xxhash64(F.lit(name), F.lit("v")), fair_key(name), F.expr(KEY_HASH_SQL)
    ).first()
    assert found == [expected, expected]


@pytest.mark.slow
def test_lag_leaves_out_the_messages_finished_beyond_the_offset(harness, spark):
    scenario = harness()
    store, tables = Store(spark, scenario.store.uri), scenario.store
    store.create_topic("T", queues=1)
    # Even offsets have a tenant, and odd ones have none.
    messages = [
        {"properties": raw(tenant=NASTY) if n % 2 == 0 else "", "store_timestamp": START_MS + n}
        for n in range(80)
    ]
    retry = {
        "topic": RETRIES[0],
        "properties": raw(tenant=NASTY, RETRY_TOPIC="T"),
        "store_timestamp": START_MS + 80,
    }
    rows = scenario.append(*messages, *[retry] * 10)
    scenario.job("dispatch", START_MS + 100)
    named, absent = key_of(spark, NASTY), key_of(spark, None)
    at = [row.physical_offset for row in rows]
    positions = positions_of(
        70,
        KeyPosition(
            named, TENANT, 10, 70, waiting=30, in_blocks=1, example_offset=at[10], held_until_ms=HELD_MS
        ),
        KeyPosition(absent, TENANT, 70, 70, in_blocks=3, example_offset=at[5]),
        listed=[2, 5, 63, 65],
    )
    for group, client in (("g", ""), ("passed", ""), ("clients", "fair")):
        leave_behind(tables, group, ("T", 0), positions, client_id=client)
    commit(tables, lambda at: plan_retry_positions(at, "g", {RETRIES: RetryPositions(9, {"T": 0})}, 0))
    leave_behind(tables, "g", RETRIES, positions_of(6, listed=[1, 3]), origin="T")
    # One offset has passed some of its positions. The client with the higher offset has the larger lag.
    for group, client, offset in (("passed", "", 5), ("clients", "plain", 20)):
        commit(tables, lambda at: plan_commit(at, group, client, [OffsetAdvance(("T", 0), offset)], 0))  # noqa: B023

    def lags():
        return {(row.group, row.topic): row.lag for row in store.consumer_progress.collect()}

    expected = {("g", "T"): 44, ("g", RETRIES[0]): 6, ("passed", "T"): 43, ("clients", "T"): 60}
    assert lags() == expected
    readings = take_readings(tables.snapshot(), START_MS + 100)
    assert {row[:2]: row[2] for row in readings.consumer_lag} == expected
    report = run_queries(tables.snapshot(), [readers.LAG])["lag"].rows
    assert {(row["group"], row["topic"]): row["lag"] for row in report} == expected
    assert [row["oldest_unread_ms"] for row in report if row["lag"] == 44] == [START_MS + 2]
    status = consumer_status(tables.snapshot(), "g").collect()
    assert [(row.next_offset, row.lag) for row in status] == [(1, 6), (2, 44)]
    run = scenario.job("query", START_MS + 100, "consumer-status", "--group", "clients")
    assert [
        (each["value"], each["behind"], each["held_until_ms"], each["remark"]) for each in run.result["keys"]
    ] == [
        (NASTY, 31, HELD_MS, None),
        (None, 3, None, ABSENT),
    ]
    assert NASTY in run.stderr

    # In a range, in a block, finished, and beyond the front.
    store.erase(where="topic = 'T' AND queue_offset IN (10, 63, 11, 75)", reason="request")
    assert lags() == expected | {("g", "T"): 41, ("passed", "T"): 40, ("clients", "T"): 58}
    assert [each.remark for each in lagging_keys(tables.snapshot(), ["g"], START_MS)] == [GONE, ABSENT]
