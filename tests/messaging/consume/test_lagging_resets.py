"""Resets, unsubscriptions and filter changes of a group whose keys lag, and which of its retries still wait."""

from dataclasses import replace
from functools import partial

import pytest

from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.messaging.consume.offsets.committed import (
    OffsetAdvance,
    plan_commit,
    plan_reset,
    plan_retry_positions,
)
from commitlake.pipelines.messaging.consume.retries.waiting import count_waiting
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition, KeyRule
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.retries import unread_retries
from commitlake.schemas import FINISHED_AHEAD, KEY_POSITIONS, OFFSET_HISTORY, SKIPS
from tests.harness import START_MS, place, raw
from tests.reading.query.test_key_positions import TENANT, key_of, leave_behind, positions_of

pytestmark = pytest.mark.slow

FIRST, SECOND, RETRIES = ("T", 0), ("T", 1), ("%RETRY%g", 0)


def job(store, name, *arguments, group="g", topic="T", exit_status=0):
    return store.job(
        name, START_MS + 9, "--group", group, "--topic", topic, *arguments, exit_status=exit_status
    )


def append(store, table, row, key=""):
    commit(store.store, lambda at: Plan((at.append(table, [row], key),)))


def passed(store):
    """Return the queue id and queue offset of each `passed` row."""
    places = {row.physical_offset: (row.queue_id, row.queue_offset) for row in store.rows()}
    rows = store.store.snapshot().rows(SKIPS)
    return sorted(places[row.source_offset] for row in rows if row.reason == "passed")


def history(store, queue=FIRST):
    rows = sorted(store.store.snapshot().rows(OFFSET_HISTORY, group="g"))
    return [(row.cause, row.read_to, row.behind, row.next_offset) for row in rows if place(row) == queue]


@pytest.fixture
def store(harness, spark):
    """Tenant `a` has the even offsets. Offsets 2, 5 and 6 of the first queue are unfinished, and 4 is filtered out."""
    store = harness()
    rows = [(0, "ab"[n % 2], "y" if n == 4 else "x") for n in range(10)] + [(1, "b", "x")] * 2
    store.fill(
        START_MS,
        *(
            {"topic": "T", "queue_id": queue, "tags": tag, "properties": {"tenant": key}}
            for queue, key, tag in rows
        ),
    )
    job(store, "subscribe", "--filter", "x")
    lagging = KeyPosition(
        key_of(spark, "a"), KeyRule("tenant", "TAG", "x"), 2, 8, waiting=2, held_until_ms=2**60
    )
    leave_behind(store.store, "g", FIRST, positions_of(8, lagging, listed=[5]))
    leave_behind(store.store, "g", SECOND, positions_of(2, listed=[0]))
    return store


def test_reset_counts_and_records_only_the_unfinished_messages(store):
    preview = job(store, "reset_offsets", "--queue-id", 0, "--to-offset", 6, "--dry-run").stderr
    assert "past 2 unread messages" in preview
    assert "1 finished message again" in preview
    assert (
        "read 4 messages that g has finished"
        in job(store, "reset_offsets", "--clone-from", "g", group="h").stderr
    )
    assert passed(store) == []

    assert "past 5 unread" in job(store, "reset_offsets", "--queue-id", 0, "--to-offset", 10).stderr
    assert passed(store) == [(0, 2), (0, 5), (0, 6)]
    assert {place(row) for row in store.store.snapshot().rows(KEY_POSITIONS)} == {SECOND}

    assert job(store, "unsubscribe").result["queues"] == 2
    assert passed(store) == [(0, 2), (0, 5), (0, 6), (1, 0)]
    assert history(store, SECOND)[-1] == ("unsubscribe", 2, None, 0)
    assert ("reset", 8, None, 10) in history(store)
    assert not store.store.snapshot().rows(KEY_POSITIONS)


def test_reset_replaces_the_rows_of_one_that_lost_a_race(store):
    commit(store.store, partial(plan_reset, group="g", targets={SECOND: 0}, now_ms=START_MS))
    reset = partial(plan_reset, group="g", targets={FIRST: 0}, now_ms=START_MS)
    lost = reset(store.store.snapshot())
    commit(store.store, lambda _: replace(lost, writes=lost.writes[:2]))
    assert passed(store) == [(0, 2), (0, 5), (0, 6), (1, 0)]

    # The consumer moves its front but not its offset, and leaves a message out.
    leave_behind(store.store, "g", FIRST, positions_of(10, listed=[2, 6, 9]))
    [cancelled] = (row.physical_offset for row in store.rows() if row.queue_offset == 6)
    append(store, SKIPS, ("g", "", cancelled, cancelled, 0, "cancelled", START_MS))
    with pytest.raises(CommitConflictError):
        commit(store.store, lambda _: replace(lost, writes=lost.writes[2:]), attempts=1)
    assert history(store) == []

    assert commit(store.store, reset).lost_races == 0
    assert passed(store) == [(0, 2), (0, 9), (1, 0)]
    assert history(store) == [("reset", 10, None, 0)]


def test_new_filter_takes_effect_at_the_front(store):
    def read(offset, keys):
        advance = OffsetAdvance(FIRST, offset, keys=keys)
        commit(store.store, lambda at: plan_commit(at, "g", "", [advance], START_MS, Subscription("g", "T")))

    job(store, "subscribe", "--filter", "*")
    read(2, positions_of(9, listed=[2]))
    expected = [("filter", 8, None, 8)] * 2
    assert history(store) == expected
    read(5, None)
    assert history(store) == expected


@pytest.fixture
def retrying(harness, spark):
    """Of the retries of `T`, those at 0, 3, 4 and 7 wait. Of those of `U`, the one at 8 does."""
    store = harness()
    store.fill(START_MS, {"topic": "T", "queue_id": 0}, {"topic": "U", "queue_id": 0})
    store.job("topics", START_MS, "create", RETRIES[0], "--queues", 1)
    job(store, "subscribe")
    keys = [raw(tenant=key) if key != "-" else "" for key in "aabab-bbb"]
    named = (raw(RETRY_TOPIC=topic) + key for topic, key in zip("TUTTTTTTU", keys, strict=True))
    store.append(*({"topic": RETRIES[0], "reconsume_times": 1, "properties": each} for each in named))
    store.job("dispatch", START_MS)
    positions = {RETRIES: RetryPositions(9, {"T": 0, "U": 8})}
    commit(store.store, lambda at: plan_retry_positions(at, "g", positions, START_MS))
    down = KeyPosition(key_of(spark, "a"), TENANT, 0, 6, waiting=2)
    leave_behind(store.store, "g", RETRIES, positions_of(6, down, listed=[4]), origin="T")
    append(store, FINISHED_AHEAD, ("g", *RETRIES, "", 0, 6, 1 << 6), "g")
    return store


def test_finished_retries_do_not_become_dead_letters(retrying):
    unread = ViewReader(retrying.store.snapshot()).evaluate(unread_retries())
    assert sorted(row.queue_offset for row in unread.collect()) == [0, 3, 4, 7, 8]

    assert job(retrying, "unsubscribe").result["dead_lettered"] == 4
    rows = retrying.rows()
    offsets = {row.physical_offset: row.queue_offset for row in rows}
    assert sorted(offsets[row.source_offset] for row in rows if row.topic == "%DLQ%g") == [0, 3, 4, 7]
    snapshot = retrying.store.snapshot()
    assert not snapshot.rows(KEY_POSITIONS)
    assert {topic: each.total for topic, each in count_waiting(snapshot, "g", ["T", "U"]).items()} == {"U": 1}


def test_reset_of_the_retry_queue_ends_each_topic_at_its_front(retrying):
    commit(retrying.store, partial(plan_reset, group="g", targets={RETRIES: 9}, now_ms=START_MS))
    assert history(retrying, RETRIES) == [("reset", 9, {"T": 6, "U": 8}, 9)]
    assert passed(retrying) == [(0, 0), (0, 3), (0, 4)]
    assert not read_key_positions(retrying.store.snapshot(), "g")


def test_cancellation_changes_only_the_unfinished_retries(retrying):
    cancellation = {"topic": CANCELLATION_TOPIC, "claim": CANCEL, "purpose": "cancel"}
    offsets = [row.physical_offset for row in retrying.rows() if place(row) == RETRIES]
    retrying.append(*({**cancellation, "source_offset": each, "origin_offset": each} for each in offsets))
    cancelled = retrying.store.retries.where("cancelled").collect()
    assert sorted(row.queue_offset for row in cancelled) == [0, 3, 4, 7, 8]
