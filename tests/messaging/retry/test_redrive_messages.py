"""A redrive acts on the messages that its predicate's rows belong to, according to their state in each group."""

from functools import partial

import pytest

from commitlake.pipelines.maintenance.retention.losses import group_losses
from commitlake.pipelines.messaging.retry import redrive, redrive_operation
from commitlake.pipelines.storage.log import backlog
from commitlake.schemas import CONSUMER_OFFSETS
from tests.harness import START_MS, raw
from tests.maintenance.retention.test_cancellations import append
from tests.messaging.consume.listeners import Listeners
from tests.storage.log.test_cancelled import cancel_records

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
SCHEDULE = "SCHEDULE_TOPIC_XXXX"
ORIGINALS = "topic = 'T'"


@pytest.fixture
def listeners(tmp_path, monkeypatch):
    return Listeners(tmp_path, monkeypatch)


def originals(store, *keys):
    return store.append(*({"body": key.encode(), "properties": raw(UNIQ_KEY=key)} for key in keys))


def derived(row, topic, purpose, claim, properties="", **columns):
    origin = row.physical_offset if row.origin_offset is None else row.origin_offset
    return {
        "topic": topic, "body": row.body, "properties": raw(UNIQ_KEY=row.body.decode(), RETRY_TOPIC="T") + properties,
        "source_offset": row.physical_offset, "origin_offset": origin, "purpose": purpose, "claim": claim, **columns,
    }  # fmt: skip


def dead(row, group, generation=0):
    return derived(row, f"%DLQ%{group}", "dead_letter", f"group:{group}#{generation}", reconsume_times=17)


def backoff(row, group):
    target = raw(DELAY=1, REAL_TOPIC=f"%RETRY%{group}", REAL_QID=0)
    return derived(
        row, SCHEDULE, "retry", f"group:{group}#0", target, due_ms=START_MS + HOUR_MS, reconsume_times=1
    )


def counts(store, where, *options):
    """Redrive, and return the counts that are not zero."""
    result = store.job("redrive", START_MS, "--where", where, *options).result
    found = {name: result[name] for name in ("redriven", "hurried", "already", "skipped") if result[name]}
    assert result["matched"] == sum(found.values())
    return found


def appended(store, purpose="redrive"):
    return [(row.topic, row.body.decode()) for row in store.rows() if row.purpose == purpose]


def consume(store, listeners, listener, *options):
    store.job("dispatch", START_MS)
    store.job(
        "consume", START_MS, "--group", "g", "--topic", "T", "--listener", listeners.name(listener), *options
    )
    return [(entry[3], entry[4]) for entry in listeners.handed()]


def test_each_group_gets_one_copy_or_an_earlier_retry(harness):
    store = harness()
    for group in "gh":
        store.job("topics", START_MS, "create-group", group)
    both, twice, retrying, _ = originals(store, "both", "twice", "retrying", "fine")
    scheduled = {
        "topic": SCHEDULE,
        "properties": raw(REAL_TOPIC="T", REAL_QID=0),
        "due_ms": START_MS + HOUR_MS,
    }
    store.append(
        dead(both, "g"), dead(both, "h"), dead(twice, "g"), dead(twice, "g", 1), backoff(twice, "h"),
        backoff(retrying, "g"), backoff(retrying, "h"), scheduled,
    )  # fmt: skip
    assert counts(store, "topic = '%DLQ%h'") == {"redriven": 1}
    assert counts(store, "properties['REAL_TOPIC'] = '%RETRY%g'") == {"hurried": 1}
    assert (appended(store), appended(store, "deliver")) == (
        [("%RETRY%h", "both")],
        [("%RETRY%g", "retrying")],
    )

    assert counts(store, ORIGINALS) == {"redriven": 2, "hurried": 2, "already": 1, "skipped": 1}
    assert counts(store, "true") == {"already": 3, "skipped": 3}
    assert appended(store)[1:] == [("%RETRY%g", "both"), ("%RETRY%g", "twice")]
    assert store.store.dead_letters.where("NOT redriven").isEmpty()
    attempts = {(row.purpose, row.reconsume_times) for row in store.rows() if row.topic.startswith("%RETRY%")}
    assert attempts == {("redrive", 0), ("deliver", 1)}
    assert store.deliver(START_MS + HOUR_MS)["delivered"] == 1


def test_publishing_gives_one_copy_per_message(harness):
    store = harness()
    both, revived = originals(store, "both", "revived")
    delayed = {"topic": SCHEDULE, "properties": raw(REAL_TOPIC="T", REAL_QID=0), "due_ms": START_MS}
    *_, letter, due, _ = store.append(
        dead(both, "g"), dead(both, "h"), dead(revived, "g"), delayed | {"body": b"due"},
        delayed | {"due_ms": START_MS + HOUR_MS},
    )  # fmt: skip
    store.append(
        derived(letter, "%RETRY%g", "redrive", "redrive:earlier"), derived(due, "T", "deliver", "settle")
    )
    imported = raw(UNIQ_KEY="imported", RETRY_TOPIC="T")
    store.append(
        *({"topic": topic, "body": b"imported", "properties": imported} for topic in ("T", "%RETRY%g"))
    )

    assert counts(store, "true", "--all-groups")["redriven"] == 4
    assert counts(store, "true", "--all-groups")["already"] == 4
    assert appended(store)[1:] == [("T", key) for key in ("both", "revived", "due", "imported")]
    assert store.store.dead_letters.where("NOT redriven").isEmpty()
    assert counts(store, f"topic = '{SCHEDULE}'", "--to-topic", "V") == {"redriven": 1, "skipped": 1}
    assert appended(store)[5:] == [("V", "due")]


def test_published_copy_replaces_the_retries_of_the_groups_that_read_it(harness):
    store = harness()
    (message,) = originals(store, "a")
    store.job("subscribe", START_MS, "--group", "g", "--topic", "T")
    store.job("subscribe", START_MS, "--group", "narrowed", "--topic", "T", "--filter", "other")
    store.append(backoff(message, "g"), backoff(message, "narrowed"))
    assert counts(store, ORIGINALS, "--all-groups") == {"redriven": 1}
    states = store.store.message_states.select("group", "state").collect()

    store.append(backoff(store.rows()[3], "g"))
    assert counts(store, ORIGINALS, "--all-groups") == {"already": 1}
    store.deliver(START_MS + HOUR_MS)
    delivered = [(row.topic, row.source_offset) for row in store.rows() if row.purpose == "deliver"]
    parked = [row.physical_offset for row in store.rows() if row.topic == SCHEDULE]
    assert delivered == [("%RETRY%narrowed", parked[1]), ("%RETRY%g", parked[2])]
    assert sorted(states) == [("g", "redriven"), ("narrowed", "retrying")]


def test_group_only_repeats_a_consumed_retry_but_no_unread_one(harness):
    store = harness()
    (message,) = originals(store, "a")
    store.append(*(derived(message, f"%RETRY%{group}", "retry", f"group:{group}#0") for group in "ghu"))
    for group, offset in (("g", 1), ("h", 1), ("u", 0)):
        append(
            store.store, CONSUMER_OFFSETS, (group, f"%RETRY%{group}", 0, "", offset, 0, START_MS), key=group
        )
    assert counts(store, "purpose = 'retry'", "--group-only") == {"redriven": 2}
    assert counts(store, "purpose = 'retry'", "--group-only") == {"already": 2}
    assert sorted(appended(store)) == [("%RETRY%g", "a"), ("%RETRY%h", "a")]


def test_original_selects_a_brokers_dead_letter(harness):
    store = harness()
    originals(store, "a")
    store.append(
        *(
            {"topic": "%DLQ%g", "body": key.encode(), "properties": raw(UNIQ_KEY=key, RETRY_TOPIC="T")}
            for key in "ab"
        )
    )
    counts(store, ORIGINALS)
    assert appended(store) == [("%RETRY%g", "a")]


def test_cancelled_messages_are_left_alone_and_shown_as_cancelled(harness):
    store = harness()
    everywhere, in_g, retrying, queued = originals(store, "everywhere", "in g", "retrying", "queued")
    store.append(
        dead(everywhere, "g"), dead(in_g, "g"), dead(in_g, "h"), backoff(retrying, "g"),
        *(derived(queued, f"%RETRY%{group}", "deliver", f"settle {group}") for group in "gh"),
    )  # fmt: skip
    cancelled = ((everywhere, None), (in_g, "g"), (retrying, "g"), (queued, "g"))
    cancel_records(store.store, START_MS, *((row.physical_offset, group) for row, group in cancelled))
    shown = store.store.dead_letters.select("group", "unique_key", "cancelled").collect()
    assert sorted(shown) == [("g", "everywhere", True), ("g", "in g", True), ("h", "in g", False)]
    assert sorted(store.store.retries.select("group", "cancelled").collect()) == [("g", True), ("h", False)]
    losses = group_losses(store.store.snapshot(), 0)
    assert {group: lost["dead_letters"] for group, lost in losses.items() if lost["dead_letters"]} == {"h": 1}

    assert counts(store, "true") == {"redriven": 1, "skipped": 3}
    refused = store.job("redrive", START_MS, "--where", "topic = '%DLQ%g'", "--all-groups")
    assert (refused.result["skipped"], "cancelled" in refused.stderr) == (2, True)
    assert (appended(store), appended(store, "deliver")[2:]) == ([("%RETRY%h", "in g")], [])


def test_retry_that_was_called_before_its_cancellation_is_not_cancelled(harness, listeners):
    store = harness()
    store.put(START_MS, *({"topic": "T", "queue_id": 0, "body": key, "unique_key": key} for key in "14"))
    consume(store, listeners, "by_number")
    called, waiting = store.rows()[:2]
    assert counts(store, "unique_key = '1'") == {"hurried": 1}
    assert consume(store, listeners, "by_number") == [("1", 1)]
    assert counts(store, ORIGINALS) == {"hurried": 1, "skipped": 1}
    cancel_records(store.store, START_MS, (called.physical_offset, None), (waiting.physical_offset, None))
    assert sorted(store.store.retries.select("unique_key", "cancelled").collect()) == [
        ("1", False),
        ("4", True),
    ]
    states = store.store.message_states.select("unique_key", "state").collect()
    assert sorted(states) == [("1", "consumed"), ("4", "cancelled")]


def test_staged_retries_are_delivered_once_and_within_the_limit(harness, monkeypatch):
    store, stage_copies = harness(), backlog.stage_copies
    parked = store.append(*(backoff(row, "g") for row in originals(store, "a", "b", "c", "d")))

    def overtaken(*arguments):
        monkeypatch.setattr(backlog, "stage_copies", stage_copies)
        staged = stage_copies(*arguments)
        store.append(derived(parked[1], "%RETRY%g", "deliver", "settle"))
        return staged

    monkeypatch.setattr(redrive_operation, "FEW_COPIES", 1)
    monkeypatch.setattr(redrive_operation, "plan_redrive", partial(redrive.plan_redrive, limit=2))
    monkeypatch.setattr(backlog, "stage_copies", overtaken)
    assert counts(store, ORIGINALS, "--limit", 3) == {"hurried": 2, "skipped": 1}
    assert [body for _, body in appended(store, "deliver")] == ["b", "a", "c"]


def test_group_without_retry_queues_receives_its_dropped_message(harness, listeners):
    store = harness()
    store.fill(START_MS, {"topic": "T", "queue_id": 0, "body": "later"})
    store.job("topics", START_MS, "create-group", "g", "--retry-queues", 0)
    assert consume(store, listeners, "by_body") == [("later", 0)]
    assert counts(store, ORIGINALS) == {"redriven": 1}
    assert counts(store, "true") == {"already": 1}
    assert consume(store, listeners, "by_body") == [("later", 0)]
    assert counts(store, ORIGINALS) == {"redriven": 1}  # it was dropped again


def test_dropped_broadcast_is_not_sent_to_a_retry_queue(harness, listeners):
    store = harness()
    store.fill(START_MS, {"topic": "T", "queue_id": 0, "body": "later"})
    consume(store, listeners, "by_body", "--model", "broadcasting", "--client-id", "c")
    run = store.job("redrive", START_MS, "--where", ORIGINALS)
    assert (run.result["skipped"], "g broadcasts" in run.stderr, appended(store)) == (1, True, [])


def test_orderly_attempt_becomes_due_now(harness, listeners):
    store, orderly = harness(), ("--orderly", "--suspend-current-queue-time-millis", 30_000)
    store.fill(START_MS, {"topic": "T", "queue_id": 0, "body": "stuck"})
    assert consume(store, listeners, "in_order", *orderly) == [("stuck", 0)]
    assert counts(store, ORIGINALS) == {"hurried": 1}
    assert consume(store, listeners, "in_order", *orderly) == [("stuck", 1)]
    assert appended(store) == []
