"""The stored form of holds, lease names and retry positions, and the agreement of its SQL and Python decoders."""

import pytest
from pyspark.sql import Row

from commitlake.pipelines.replication.replicate.catch_up import unreplicated_consumption
from commitlake.pipelines.storage.encodings import lease_names, retry_positions
from commitlake.pipelines.storage.encodings.lease_names import GroupInstance, LeasedQueue
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.encodings.waits import ATTEMPTS_SQL, Wait
from commitlake.schemas import IN_FLIGHT

RETRY = "%RETRY%g"
WAITS = [
    (Wait(7, 3, 500), 3),
    (Wait(7, 3, 500, holds_group=True), -3),
    (Wait(7, 0, 500, holds_group=True), 0),
]
OFFSET_COLUMNS = "`group` string, topic string, queue_id int, client_id string, next_offset long"
OFFSETS = [
    Row("group", "topic", "queue_id", "client_id", "next_offset")(*values)
    for values in [
        *(("g", RETRY, 0, *each) for each in [("", 4), ("topic", 9), ("topic:a", 4), ("topic:topic:b", 6)]),
        # An import has raised the ordinary offset above a position.
        *(("g", RETRY, 1, *each) for each in [("", 5), ("topic", 8), ("topic:a", 2)]),
        ("g", RETRY, 2, "", 3),
        # Outside the group's own retry topic, these are the names of broadcasting clients.
        *(("h", topic, 0, *each) for topic in ("T", RETRY) for each in [("topic", 2), ("topic:a", 1)]),
    ]
]


@pytest.mark.parametrize(("wait", "tries"), WAITS)
def test_hold_is_stored_as_negated_tries(wait, tries):
    stored = ("g", "T", 1, 7, tries, 500)
    assert wait.as_row("g", ("T", 1)) == stored
    assert Wait.of(Row(*IN_FLIGHT.names)(*stored)) == wait


@pytest.mark.parametrize(
    ("lease", "name"),
    [
        (LeasedQueue("orders", 2), ("orders", 2)),
        (LeasedQueue("orders", 2, client_id="web@a/b?c"), ("orders@web@a/b?c", 2)),
        (LeasedQueue(RETRY, 0, origin="orders"), ("%RETRY%g/orders", 0)),
        (GroupInstance("orders", "5f1c", "web@7"), ("orders?run=5f1c&client=web@7", -1)),
        (
            GroupInstance("orders", "r", "a b?&", "f", "AVG", "c", "wider"),
            ("orders?run=r&client=a+b%3F%26&filter=f&strategy=AVG&cycle=c&request=wider", -1),
        ),
    ],
)
def test_consumer_lease_names(lease, name):
    assert lease.lock_name == name
    assert (GroupInstance.of(name) or LeasedQueue.of(name)) == lease
    assert lease_names.leased_topic(name) == "orders"


def test_batch_is_leased_under_its_id():
    assert lease_names.batch_lock_name("a/b@c?d") == ("a/b@c?d", 0)
    assert lease_names.leased_batch(("a/b@c?d", 0)) == "a/b@c?d"


def test_retry_positions_are_stored_as_client_ids():
    positions = retry_positions.retry_positions(OFFSETS)
    assert positions == {
        (RETRY, 0): RetryPositions(9, {"a": 4, "topic:b": 6}),
        (RETRY, 1): RetryPositions(8, {"a": 5}),
        (RETRY, 2): RetryPositions(3),
    }
    assert positions[RETRY, 0].as_offsets() == {row.client_id: row.next_offset for row in OFFSETS[:4]}


def test_retry_position_is_not_the_slowest_client():
    assert retry_positions.slowest_offsets(OFFSETS) == {
        ("g", RETRY, 0): 4,
        ("g", RETRY, 1): 5,
        ("g", RETRY, 2): 3,
        ("h", "T", 0): 1,
        ("h", RETRY, 0): 1,
    }


@pytest.mark.expressions
def test_sql_decodes_attempts_like_python(spark):
    rows = spark.createDataFrame([(tries,) for _, tries in WAITS], "tries int").selectExpr(ATTEMPTS_SQL)
    assert [attempts for (attempts,) in rows.collect()] == [wait.attempts for wait, _ in WAITS]


@pytest.mark.expressions
def test_sql_decodes_retry_positions_like_python(spark):
    query = f"""
        SELECT * FROM (
            SELECT `group`, topic, queue_id, {retry_positions.SLOWEST_SQL} AS slowest,
                   {retry_positions.SURVEYED_TO_SQL} AS surveyed, count_if({retry_positions.IS_POSITION_SQL}) AS positions
            FROM {{consumer_offsets}} GROUP BY ALL
        ) LEFT JOIN ({retry_positions.SURVEYED_QUEUES_SQL})
            ON `group` = 'g' AND topic = surveyed_topic AND queue_id = surveyed_queue_id
    """
    rows = spark.sql(query, consumer_offsets=spark.createDataFrame(OFFSETS, OFFSET_COLUMNS)).collect()
    assert {row[:3]: row.slowest for row in rows} == retry_positions.slowest_offsets(OFFSETS)
    assert sum(row.positions for row in rows) == sum(map(retry_positions.is_position_row, OFFSETS))
    assert [row.surveyed for row in rows] == [row.surveyed_to for row in rows]
    decoded = {
        (row.topic, row.queue_id): RetryPositions(
            row.surveyed_to, {each.origin: max(each.next_offset, row.lowest_offset) for each in row.behind}
        )
        for row in rows
        if row.behind
    }
    assert decoded == {
        key: each for key, each in retry_positions.retry_positions(OFFSETS).items() if each.behind
    }


@pytest.mark.parametrize(
    ("replicated", "repeated"),
    [
        (OFFSETS, []),
        ([row for row in OFFSETS if row.client_id != "topic:topic:b"], [("g", 5)]),
        ([], [("g", 9 + 8 + 3), ("h", 6)]),
    ],
)
def test_failover_repeats_no_retries_whose_positions_were_replicated(replicated, repeated):
    assert unreplicated_consumption(replicated, OFFSETS, {}) == repeated
