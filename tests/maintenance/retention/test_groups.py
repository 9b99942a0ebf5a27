"""Retention waits for the consumer groups that have offsets or a subscription, and never deletes an open transaction."""

import pytest

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.retention.expire import expire
from commitlake.pipelines.maintenance.retention.groups import awaited_groups
from commitlake.pipelines.maintenance.retention.losses import group_losses
from commitlake.pipelines.maintenance.retention.policy import Retention, expiring, retention_waits
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS, STORE_SETTINGS
from tests.harness import START_MS, apply_retention
from tests.maintenance.retention.test_expire import FOUR, HOUR, SEGMENT, SETTINGS

LISTEN = ("--listener", "tests.messaging.consume.odd_listeners:ok")
WAITS = Retention(72, unread_hours=None)
# It fills a segment.
LARGE = {"topic": "T", "queue_id": 0, "body": "x" * 600}


def put_expired(one, *rows):
    """Dispatch these messages, which have expired, and then a young one of another topic."""
    one.put(START_MS, *rows)
    one.put(FOUR - HOUR, LARGE | {"topic": "young"})
    one.job("dispatch", FOUR - HOUR)


@pytest.fixture
def three_expired(prepared):
    return prepared(put_expired, LARGE, LARGE, LARGE, **SETTINGS)


def log_start(one, retention=WAITS):
    """Return the number of the first segment that stays."""
    return expiring(one.store.snapshot(), FOUR, retention).log_start // SEGMENT


def write_offsets(store, *rows):
    """Give groups offsets in queue 0 of T, as an import does. Each row has a group, a client and an offset."""
    for group, client, offset in rows:
        row = (group, "T", 0, client, offset, 0, START_MS)
        commit(store, lambda at, row=row: Plan((at.append(CONSUMER_OFFSETS, [row], key=row[0]),)))


@pytest.mark.parametrize(
    ("unread_hours", "age_hours", "waits"),
    [(None, 10**6, True), (96, 95, True), (96, 96, False), (72, 72, False)],
)
def test_wait_ends_at_its_limit(unread_hours, age_hours, waits):
    assert Retention(72, unread_hours).awaits_groups(age_hours * HOUR) == waits


@pytest.mark.slow
def test_stopped_group_keeps_its_messages_until_it_has_read_them(three_expired):
    one = three_expired
    read = ("--group", "shipping", "--topic", "T", *LISTEN)
    one.job("consume", START_MS, *read, "--max-messages", 1)
    kept = one.job("maintain", FOUR)
    assert (kept.result["segments_expired"], "group_losses" in kept.result) == (1, False)
    for words in ("delete-group shipping", "--group shipping --topic T", "unreadReservedTime"):
        assert words in kept.stderr
    assert one.job("consume", FOUR, *read).result["consumed"] == 2
    assert log_start(one) == 3


@pytest.mark.slow
def test_retries_stay_but_dead_letters_expire(harness):
    one = harness(**SETTINGS)
    one.put(START_MS, LARGE, LARGE)
    one.job("dispatch", START_MS)
    read = ("--group", "g", "--topic", "T", *LISTEN)
    one.job("consume", START_MS, *read)
    levels = zip(one.rows(), (-1, 1), strict=True)
    requests = [{"physical_offset": row.physical_offset, "delay_level": level} for row, level in levels]
    one.job("send_back", START_MS, "--group", "g", "--input", one.input(*requests))
    one.deliver(START_MS + HOUR)
    one.put(FOUR, LARGE | {"topic": "young"})
    one.job("dispatch", FOUR)
    run = Run("maintain", one.store.uri, FOUR, quiet=True)
    with run.at_end:
        assert expire(run, WAITS).losses == {"g": {"unread": 0, "retries": 0, "dead_letters": 1}}
    assert [row.topic for row in one.rows()] == ["%RETRY%g", "young"]
    assert one.job("consume", FOUR, *read).result["consumed"] == 1
    assert log_start(one) == one.rows()[-1].segment // SEGMENT


@pytest.mark.slow
def test_group_that_has_passed_every_message_holds_nothing(harness):
    """One group's filter skips every message, and another's topic has been quiet since its first."""
    one = harness(**SETTINGS)
    put_expired(one, LARGE | {"topic": "quiet"}, LARGE | {"tags": "new"}, LARGE | {"tags": "paid"})
    one.job("consume", START_MS, "--group", "reader", "--topic", "quiet", *LISTEN)
    paid = ("--group", "picky", "--topic", "T", "--filter", "new", *LISTEN)
    assert one.job("consume", START_MS, *paid).result["filtered"] == 1
    assert (awaited_groups(one.store.snapshot()), log_start(one)) == ({"picky", "reader"}, 3)


@pytest.mark.slow
def test_group_that_has_only_seen_an_empty_topic_keeps_its_first_messages(harness):
    one = harness(**SETTINGS)
    Store(one.store.spark, one.store.uri).create_topic("T")
    one.job("consume", START_MS, "--group", "early", "--topic", "T", *LISTEN)
    one.put(START_MS, LARGE, LARGE)
    one.job("dispatch", START_MS)
    assert log_start(one) == 0


@pytest.mark.slow
def test_subscription_keeps_its_messages_before_the_first_read(three_expired):
    one = three_expired
    group = ("--group", "new", "--topic", "T")
    one.job("subscribe", START_MS, *group)
    assert log_start(one) == 0
    assert group_losses(one.store.snapshot(), SEGMENT) == {
        "new": {"unread": 2, "retries": 0, "dead_letters": 0}
    }
    one.job("unsubscribe", START_MS, *group)
    assert log_start(one) == 3


@pytest.mark.slow
def test_losses_of_a_group_that_has_not_started_are_reported(three_expired):
    one = three_expired
    one.job("subscribe", START_MS, "--group", "new", "--topic", "T")
    expected = {"new": {"unread": 3, "retries": 0, "dead_letters": 0}}
    assert one.job("maintain", FOUR, "--retention-hours", 72, "--dry-run").result["group_losses"] == expected
    assert apply_retention(one.store.uri, FOUR, hours=72).losses == expected


@pytest.mark.slow
def test_imported_group_is_awaited_within_the_limit_until_it_is_deleted(three_expired):
    one = three_expired
    write_offsets(one.store, ("imported", "", 2), ("broadcast", "client", 0), ("CID_RMQ_SYS_TRANS", "", 0))
    age_hours = (FOUR - START_MS) // HOUR
    assert [log_start(one, Retention(72, limit)) for limit in (None, age_hours + 1, age_hours)] == [2, 2, 3]
    unread = [("imported", "T", START_MS), ("imported", "young", FOUR - HOUR), ("broadcast", "T", START_MS)]
    assert retention_waits(one.store.snapshot(), unread, FOUR) == [("imported", "T", START_MS + 72 * HOUR)]
    one.job("topics", FOUR, "delete-group", "imported")
    assert log_start(one) == 3


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        (("unreadReservedTime", "24"), {"g"}),
        (("unreadReservedTime", "0"), set()),
        (("mirrorOf", "/broker"), set()),
    ],
)
@pytest.mark.slow
def test_mirror_and_a_limit_of_zero_await_no_group(store, setting, expected):
    write_offsets(store, ("g", "", 0))
    commit(store, lambda at: Plan((at.replace(STORE_SETTINGS, [setting]),)))
    assert awaited_groups(StoreTables(store.spark, store.uri).snapshot()) == expected


@pytest.mark.slow
def test_open_transaction_outlives_any_retention(harness):
    one = harness(**SETTINGS)
    one.put(
        START_MS,
        {
            "topic": "T",
            "body": "order",
            "unique_key": "open",
            "producer_group": "shop",
            "transaction": True,
        },
    )
    for days in (10, 400):
        now_ms = START_MS + days * 24 * HOUR
        one.put(now_ms, *[LARGE | {"topic": "filler"}] * 2)
        one.job("dispatch", now_ms)
        assert apply_retention(one.store.uri, now_ms, hours=0).rolled == 1
    one.job("dispatch", now_ms)
    (half,) = (row for row in one.rows() if row.topic == HALF_TOPIC)
    commit_of = {"producer_group": "shop", "state": "COMMIT"}
    for offset, committed in ((half.origin_offset, 1), (half.physical_offset, 0)):
        ends = one.input(commit_of | {"physical_offset": offset})
        result = one.job("end_transactions", now_ms, "--input", ends).result
        assert (result["committed"], result["refused"]) == (committed, 0)
    assert [bytes(row.body) for row in one.rows() if row.topic == "T"] == [b"order"]
