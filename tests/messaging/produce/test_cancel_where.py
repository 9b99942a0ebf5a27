"""`cancel --where`: which messages it cancels, in which groups, and what it reports."""

from pathlib import Path

import pytest

from commitlake import BadInput, ConsumeStatus, Store
from commitlake.pipelines.messaging.produce import cancel_where
from commitlake.pipelines.messaging.produce.cancel import cancel
from commitlake.pipelines.storage.log import backlog, cancelled
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.views import coverage
from tests.harness import START_MS, apply_retention, raw
from tests.storage.log.test_cancelled import cancel_records

HOUR_MS = 3_600_000
ACME = "properties['tenant'] = 'acme'"


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({}, "MISSING_OPTION"),
        ({"unique_keys": "k"}, "MISSING_OPTION"),
        ({"topic": "T", "all_groups": True}, "MISSING_OPTION"),
        ({"where": "true"}, "MISSING_OPTION"),
        ({"where": True, "all_groups": True}, "INVALID_OPTION"),
        ({"where": "true", "group": "g", "all_groups": True}, "CONFLICTING_OPTIONS"),
        ({"where": "true", "group": "g", "topic": "T", "unique_keys": "k"}, "CONFLICTING_OPTIONS"),
        ({"topic": "T", "unique_keys": "k", "group": "g"}, "CONFLICTING_OPTIONS"),
        ({"topic": "T", "unique_keys": "k", "dry_run": True}, "CONFLICTING_OPTIONS"),
    ],
)
def test_options_are_checked_before_the_store_is_opened(arguments, code):
    with pytest.raises(BadInput) as refusal:
        cancel(None, **arguments)
    assert refusal.value.code == code


def message(key, tenant="acme", **more):
    return {"topic": "T", "queue_id": 0, "unique_key": key, "properties": {"tenant": tenant}, **more}


def opened(scenario):
    return Store(scenario.store.spark, scenario.store.uri)


def claims(scenario):
    """Return the sorted claims in the cancellation topic, by the unique key of their message."""
    rows, found = scenario.rows(), {}
    keys = {
        row.physical_offset: row.properties.partition("UNIQ_KEY\x01")[2].partition("\x02")[0] for row in rows
    }
    for row in rows:
        if row.topic == CANCELLATION_TOPIC:
            found.setdefault(keys[row.origin_offset], []).append(row.claim)
    return {key: sorted(each) for key, each in found.items()}


@pytest.fixture
def shop(harness):
    """Two groups read T. billing has a retry and a dead letter, both of which still wait in audit."""
    scenario = harness()
    scenario.put(
        START_MS,
        *map(message, ("retried", "dead", "waiting")),
        message("other", "globex"),
        message("timer", delay_ms=HOUR_MS),
        message("level", delay_level=5),
        message("half", transaction=True, producer_group="shop"),
        message("unread", topic="U"),
    )
    for group in ("billing", "audit"):
        opened(scenario).subscribe(group=group, topic="T", now_ms=START_MS)
    retried, dead = (row.physical_offset for row in scenario.rows()[:2])
    failures = scenario.input({"physical_offset": retried}, {"physical_offset": dead, "delay_level": -1})
    scenario.job("send_back", START_MS, "--group", "billing", "--input", failures)
    return scenario


@pytest.mark.slow
def test_all_groups_cancels_every_open_message_once(shop):
    run = shop.run("cancel", START_MS, "--where", ACME, "--all-groups", "--dry-run")
    assert (run.result["matched"], run.result["cancelled"], claims(shop)) == (7, 0, {})

    result = shop.job("cancel", START_MS, "--where", ACME, "--all-groups").result
    assert (result["matched"], result["cancelled"], result["too_late"]) == (7, 7, 0)
    expected = {key: ["cancel"] for key in ("dead", "waiting", "half", "unread")}
    expected |= {key: ["cancel", "settle"] for key in ("retried", "timer", "level")}
    assert claims(shop) == expected

    again = opened(shop).cancel(where=f"{ACME} AND state = 'cancelled'", all_groups=True, now_ms=START_MS)
    assert (again.matched, again.cancelled, claims(shop)) == (7, 0, expected)
    assert shop.deliver(START_MS + HOUR_MS)["delivered"] == 0
    shop.assert_log_invariants()


@pytest.mark.slow
def test_other_groups_keep_their_messages(shop):
    store = opened(shop)
    where = "STATE IN ('dead_lettered', 'stored') OR state = 'scheduled' AND unique_key = 'timer'"
    assert store.cancel(where=where, all_groups=True, now_ms=START_MS).cancelled == 3
    expected = {"dead": ["cancel:billing"], "unread": ["cancel"], "timer": ["cancel", "settle"]}
    assert claims(shop) == expected

    result = store.cancel(
        "T", where="unique_key IN ('dead', 'retried', 'level')", group="billing", now_ms=START_MS
    )
    assert (result.matched, result.cancelled) == (3, 2)
    assert claims(shop) == expected | {"retried": ["cancel:billing", "settle"], "level": ["cancel:billing"]}

    for arguments, code in (
        ({"where": "true", "group": "biling"}, "GROUP_NOT_FOUND"),
        ({"where": "true", "group": "billing", "topic": "V"}, "TOPIC_NOT_FOUND"),
        ({"where": "is_open", "group": "billing"}, "INVALID_PREDICATE"),
        ({"where": "rand() < 0.5", "group": "billing"}, "INVALID_PREDICATE"),
        ({"where": "state =", "group": "billing"}, "INVALID_SQL"),
        ({"where": "EXISTS (SELECT 1 FROM messages)", "group": "billing"}, "INVALID_SQL"),
        ({"where": "CAST(unique_key AS INT) = 1", "group": "billing"}, "INVALID_SQL"),
    ):
        with pytest.raises(BadInput) as refusal:
            store.cancel(**arguments, now_ms=START_MS)
        assert refusal.value.code == code, arguments


@pytest.mark.slow
def test_consumed_message_is_too_late_and_a_unique_timer_is_not_settled(harness):
    scenario = harness()
    store = opened(scenario)
    store.create_topic("T", unique_for="1d", now_ms=START_MS)
    scenario.put(START_MS, message("paid"), message("timer", delay_ms=HOUR_MS))
    store.dispatch(now_ms=START_MS)
    store.consume(
        group="billing", topic="T", listener=lambda message: ConsumeStatus.CONSUME_SUCCESS, now_ms=START_MS
    )
    run = scenario.job("cancel", START_MS, "--where", ACME, "--all-groups")
    assert (run.result["matched"], run.result["cancelled"], run.result["too_late"]) == (2, 1, 1)
    assert "Too late for 1 " in run.stderr
    assert claims(scenario) == {"timer": ["cancel"]}


@pytest.mark.slow
def test_retry_of_a_broker_is_cancelled_with_its_original(harness):
    scenario = harness()
    imported = {"append_id": "import:1"}
    original, retry = scenario.append(
        imported | {"properties": raw(UNIQ_KEY="k", tenant="acme")},
        imported
        | {"topic": "%RETRY%billing", "reconsume_times": 1, "properties": raw(UNIQ_KEY="k", RETRY_TOPIC="T")},
    )
    assert opened(scenario).cancel(where=ACME, all_groups=True, now_ms=START_MS).cancelled == 1
    origins = [row.origin_offset for row in scenario.rows() if row.topic == CANCELLATION_TOPIC]
    assert origins == [original.physical_offset, retry.physical_offset]
    [run] = opened(scenario).job_runs.where("job = 'cancel'").collect()
    assert "acme" not in str(run)


@pytest.mark.slow
def test_staged_append_survives_a_delivery_and_another_cancel(harness, monkeypatch):
    scenario = harness()
    scenario.put(
        START_MS, message("due", delay_level=1), message("later", delay_ms=HOUR_MS), message("twice")
    )
    count = backlog._count

    def after_other_jobs(*arguments):
        monkeypatch.setattr(backlog, "_count", count)
        assert scenario.deliver(START_MS + 1_000)["delivered"] == 1
        cancel_records(scenario.store, START_MS + 1_000, (scenario.by_key("twice")[0].physical_offset, None))
        return count(*arguments)

    monkeypatch.setattr(backlog, "_count", after_other_jobs)
    monkeypatch.setattr(cancelled, "FEW_COPIES", 1)
    monkeypatch.setattr(cancel_where, "has_one_partition", lambda spark: False)
    monkeypatch.setattr(coverage, "MAX_WHOLE_ROWS", 0)
    opened(scenario).cancel("T", where=ACME, all_groups=True, now_ms=START_MS + 1_000)
    assert claims(scenario) == {"due": ["cancel"], "later": ["cancel", "settle"], "twice": ["cancel"]}
    assert not list(Path(scenario.store.uri).glob("_staging/*"))
    scenario.assert_log_invariants()


@pytest.mark.slow
def test_message_that_retention_moves_meanwhile_is_cancelled(harness, monkeypatch):
    scenario = harness(mappedFileSizeCommitLog=4096)
    fillers = [message(f"filler-{number}", "globex", body="x" * 1500) for number in range(3)]
    scenario.put(START_MS, message("timer", delay_ms=48 * HOUR_MS), *fillers)
    later_ms = START_MS + 3 * HOUR_MS
    scenario.job("dispatch", later_ms)

    def after_retention(*arguments):
        apply_retention(scenario.store.uri, later_ms, 1)
        return cancelled.cancel_messages(*arguments)

    monkeypatch.setattr(cancel_where, "cancel_messages", after_retention)
    assert opened(scenario).cancel(where=ACME, all_groups=True, now_ms=later_ms).cancelled == 1
    [moved], last = scenario.by_key("timer"), scenario.rows()[-1]
    assert (last.claim, last.origin_offset, last.source_offset) == ("cancel", 0, moved.physical_offset)
