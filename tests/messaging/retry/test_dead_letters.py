"""Dead letters keep their reason and origin, and a redrive reaches the right consumers."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.messaging.retry import redrive_operation
from commitlake.pipelines.messaging.retry.redrive import plan_redrive
from commitlake.pipelines.storage.rocketmq.names import original_topic
from commitlake.pipelines.storage.views.retries import original_topic_sql
from tests.harness import DISCARDED, START_MS, StoreHarness, raw
from tests.messaging.consume.listeners import Listeners

ORIGINS = [
    ("g", "%RETRY%g", {"RETRY_TOPIC": "T"}, "T"),
    ("a_b", "%RETRY%a_b_c_d", {}, "c_d"),
    ("g", "%RETRY%g+T", {}, "T"),
    ("g", "%DLQ%g", {"RETRY_TOPIC": "%RETRY%g+T"}, "T"),
    ("n%g", "%DLQ%n%g", {"RETRY_TOPIC": "T", "INSTANCE_ID": "n"}, "n%T"),
    ("n%g", "%DLQ%n%g", {"RETRY_TOPIC": "n%T", "INSTANCE_ID": "n"}, "n%T"),
    ("n%g", "%DLQ%n%g", {"RETRY_TOPIC": "T"}, "T"),
    ("g", "%DLQ%g", {"RETRY_TOPIC": "T", "INSTANCE_ID": "n"}, "T"),
]
DEAD = ("--where", "topic = '%DLQ%g'")


@pytest.fixture
def listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Listeners:
    return Listeners(tmp_path, monkeypatch)


def consumed_topics(
    store: StoreHarness, listeners: Listeners, group: str, topic: str, now: int = START_MS
) -> list[str]:
    store.job("consume", now, "--group", group, "--topic", topic, "--listener", listeners.name("by_place"))
    return [entry[0] for entry in listeners.handed()]


def test_original_topic_agrees_in_python_and_sql(spark: Any) -> None:
    expected = [case[3] for case in ORIGINS]
    assert [original_topic(*case[:3]) for case in ORIGINS] == expected
    rows = spark.createDataFrame(
        ORIGINS, "g string, topic string, properties map<string,string>, expected string"
    )
    assert [row[0] for row in rows.selectExpr(original_topic_sql("g")).collect()] == expected


@pytest.mark.slow
def test_redrive_spares_other_groups(harness: Callable[..., StoreHarness], listeners: Listeners) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T"})
    store.job("subscribe", START_MS, "--group", "billing", "--topic", "T")
    request = store.input({"physical_offset": 0, "delay_level": -1, "error": "no address"})
    store.job("send_back", START_MS, "--group", "g", "--input", request)
    to_all = store.job("redrive", START_MS, *DEAD, "--all-groups", "--dry-run")
    assert to_all.result["other_groups"] == ["billing"]
    reworded = ("--where", "topic LIKE '%DLQ%'", "--group-only")
    results = [store.job("redrive", START_MS, *options).result for options in (DEAD, reworded)]
    assert [(each["redriven"], each["already"], each["other_groups"]) for each in results] == [
        (1, 0, []),
        (0, 1, []),
    ]
    assert [row.topic for row in store.rows()] == ["T", "%DLQ%g", "%RETRY%g"]
    dead = store.store.dead_letters.select("error", "redriven", "redriven_to").collect()
    assert dead == [("no address", True, "%RETRY%g")]
    store.job("dispatch", START_MS)
    assert consumed_topics(store, listeners, "g", "T") == ["T"]
    rejected = store.job("redrive", START_MS, "--where", "true", "--group-only", exit_status=2)
    assert rejected.result["error_code"] == "REDRIVE_GROUP_UNKNOWN"


def dead_letter(store, key="a"):
    """Put a message, and let group g fail on it and on its retry. Return the dead letter."""
    store.put(START_MS, {"topic": "T", "unique_key": key})
    for now, level in ((START_MS, 1), (START_MS + 60_000, -1)):
        request = store.input({"physical_offset": store.rows()[-1].physical_offset, "delay_level": level})
        store.job("send_back", now, "--group", "g", "--input", request)
        if level > 0:
            store.deliver(now + 60_000)
    return store.rows()[-1]


def redriven(store):
    return [(row.topic, row.source_offset) for row in store.rows() if row.purpose == "redrive"]


@pytest.mark.slow
def test_predicate_on_a_key_redrives_only_the_dead_letter(harness):
    store, now = harness(), START_MS + 60_000
    dead = dead_letter(store)
    first = store.job("redrive", now, "--where", "unique_key = 'a'").result
    assert (first["matched"], first["redriven"], first["skipped"]) == (1, 1, 0)
    assert store.job("redrive", now, *DEAD, "--all-groups").result["already"] == 1
    assert redriven(store) == [("%RETRY%g", dead.physical_offset)]
    again = ("redrive", now, *DEAD, "--redrive-id", "again")
    assert [store.job(*again).result["redriven"] for _ in range(2)] == [1, 0]
    assert store.job("redrive", now, "--where", "purpose IN ('retry', 'deliver')").result["already"] == 1
    assert [topic for topic, _ in redriven(store)] == ["%RETRY%g"] * 2
    store.assert_log_invariants()


@pytest.mark.slow
def test_dead_letters_of_an_earlier_redrive_count_as_redriven(harness):
    """Release 0.9 returned a dead letter to its original topic, under an id derived from the predicate."""
    store = harness()
    done, elsewhere = store.append(*[{"topic": "%DLQ%g", "properties": raw(RETRY_TOPIC="T")}] * 2)
    for row, topic in ((done, "T"), (elsewhere, "audit")):
        lineage = {"source_offset": row.physical_offset, "origin_offset": row.physical_offset}
        store.append({"topic": topic, "purpose": "redrive", "claim": "redrive:0123456789abcdef", **lineage})
    result = store.job("redrive", START_MS, *DEAD).result
    assert (result["already"], redriven(store)[2:]) == (1, [("%RETRY%g", elsewhere.physical_offset)])
    store.job("redrive", START_MS, *DEAD, "--to-topic", "audit")
    assert redriven(store)[3:] == [("audit", done.physical_offset)]


@pytest.mark.slow
def test_concurrent_redrives_send_a_dead_letter_once(harness, monkeypatch):
    store, target_topics = harness(), redrive_operation.target_topics
    store.append({"topic": "%DLQ%g", "properties": raw(RETRY_TOPIC="T")})

    def overtaken(*arguments):
        monkeypatch.setattr(redrive_operation, "target_topics", target_topics)
        store.job("redrive", START_MS, "--where", "true")
        return target_topics(*arguments)

    monkeypatch.setattr(redrive_operation, "target_topics", overtaken)
    assert store.job("redrive", START_MS, *DEAD).result["already"] == 1
    assert redriven(store) == [("%RETRY%g", 0)]


@pytest.mark.slow
def test_dead_letter_of_a_deleted_group_needs_a_flag(harness):
    store = harness()
    store.put(START_MS, {"topic": "T"})
    store.job(
        "send_back",
        START_MS,
        "--group",
        "g",
        "--input",
        store.input({"physical_offset": 0, "delay_level": -1}),
    )
    store.job("topics", START_MS, "delete-group", "g")
    assert (
        store.job("redrive", START_MS, *DEAD, exit_status=2).result["error_code"] == "REDRIVE_GROUP_MISSING"
    )
    assert store.job("redrive", START_MS, *DEAD, "--all-groups").result["redriven"] == 1


@pytest.mark.slow
def test_full_properties_make_a_dead_letter_in_place(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    (source,) = store.append({"properties": raw(big="x" * 32_760)})
    result = store.job(
        "send_back", START_MS, "--group", "g", "--input", store.input({"physical_offset": 0})
    ).result
    assert (result["dead_lettered"], result["oversized"], len(store.rows())) == (1, 1, 1)
    dead = store.store.dead_letters.select(
        "group", "original_topic", "body", "oversized", "redriven"
    ).collect()
    assert dead == [("g", "T", b"b", True, False)]
    assert store.job("redrive", START_MS, *DEAD).result["skipped"] == 1
    assert store.job("redrive", START_MS, *DEAD, "--all-groups").result["redriven"] == 1
    assert [(row.topic, row.properties) for row in store.rows()] == [("T", source.properties)] * 2


def shared_oversized(store):
    """Let groups a, b and c fail on a message that has room for a redrive's properties, but not for a retry's."""
    store.append({"properties": raw(big="x" * 32_730)})
    for group in "abc":
        request = store.input({"physical_offset": 0})
        assert store.job("send_back", START_MS, "--group", group, "--input", request).result["oversized"] == 1


@pytest.mark.slow
def test_oversized_message_is_redriven_to_each_group(harness, monkeypatch):
    store = harness()
    shared_oversized(store)
    monkeypatch.setattr(redrive_operation, "plan_redrive", partial(plan_redrive, limit=1))
    every = ("redrive", START_MS, "--where", "topic LIKE '%DLQ%'")
    assert store.job(*every, "--limit", 1).result["redriven"] == 1
    dead = store.store.dead_letters.select("group", "redriven", "redriven_to")
    assert sorted(dead.collect()) == [("a", True, "%RETRY%a"), ("b", False, None), ("c", False, None)]
    runs = [store.job(*every) for _ in range(2)]
    assert [(run.result["redriven"], run.result["already"], run.stderr) for run in runs] == [
        (2, 1, ""),
        (0, 3, ""),
    ]
    assert [row.topic for row in store.rows()] == ["T", "%RETRY%a", "%RETRY%b", "%RETRY%c"]
    store.assert_log_invariants()
    reworded = ("redrive", START_MS, "--where", "topic = '%DLQ%b'", "--dry-run")
    assert store.job(*reworded).result["already"] == 1
    other = store.job(*reworded, "--redrive-id", "again")
    assert "1 message that another command has already redriven" in other.stderr


@pytest.mark.slow
def test_redrive_of_release_0_2_is_completed(harness):
    store = harness()
    shared_oversized(store)
    lineage = {"source_offset": 0, "origin_offset": 0, "purpose": "redrive", "claim": "redrive:old"}
    store.append({"topic": "%RETRY%b", **lineage})
    store.job("redrive", START_MS, "--where", "topic LIKE '%DLQ%'", "--group-only", "--redrive-id", "old")
    assert [row.topic for row in store.rows()] == ["T", "%RETRY%b", "%RETRY%a", "%RETRY%c"]


@pytest.mark.slow
def test_pop_retries_and_namespaces_of_a_real_broker(
    real_broker: Any, commitlake: Any, listeners: Listeners, tmp_path: Path
) -> None:
    broker = real_broker("5.5.0-plain-pop")
    store, now = StoreHarness(commitlake, broker.copy_store(tmp_path), tmp_path), broker.answers["now_ms"]
    assert Counter(store.store.retries.select("group", "original_topic").collect())["workers", "Jobs"] == 5
    assert Counter(store.store.dead_letters.select("group", "original_topic").collect()) == {
        ("billing", "Orders"): 12,
        ("shop%ledger", "shop%Orders"): 2,
        ("shop%mailer", "shop%Orders"): 2,
        ("workers", "Jobs"): 2,
    }
    assert sum(row.lag for row in store.store.consumer_progress.where("`group` = 'workers'").collect()) == 5
    assert consumed_topics(store, listeners, "workers", "Jobs", now) == ["Jobs"] * 5
    store.job("redrive", now, "--where", "topic IN ('%DLQ%workers', '%DLQ%shop%ledger')", "--all-groups")
    assert Counter(row.topic for row in store.rows() if row.purpose == "redrive") == {
        "Jobs": 2,
        "shop%Orders": 2,
    }


@pytest.mark.slow
def test_namespaced_dead_letters_of_a_4x_broker(real_broker: Any) -> None:
    dead = real_broker("4.9.7-plain").store.dead_letters.where("startswith(`group`, 'shop%')")
    assert [row.original_topic for row in dead.select("original_topic").collect()] == ["shop%Orders"] * 4


@pytest.mark.slow
def test_v2_pop_topic_is_read_but_not_another_groups_retries(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    store.job("topics", START_MS, "create", "T")
    store.job("topics", START_MS, "create-group", "g_T")
    store.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--skip-accumulation")
    store.append({"topic": "%RETRY%g+T"}, {"topic": "%RETRY%g_T", "properties": raw(RETRY_TOPIC="U")})
    store.job("dispatch", START_MS)
    lag = {(row.group, row.topic) for row in store.store.consumer_progress.collect() if row.lag}
    assert lag == {("g", "%RETRY%g+T"), ("g_T", "%RETRY%g_T")}
    assert sorted(store.store.retries.select("group", "original_topic").collect()) == [
        ("g", "T"),
        ("g_T", "U"),
    ]
    assert consumed_topics(store, listeners, "g", "T") == ["T"]


@pytest.mark.slow
def test_redrive_skips_discards_whose_transaction_ended(
    dispatched_broker: Any, commitlake: Any, tmp_path: Path
) -> None:
    store = StoreHarness(commitlake, dispatched_broker("a"), tmp_path).copied("copy")
    run = store.job("redrive", START_MS, "--where", f"topic = '{DISCARDED}'")
    assert (run.result["matched"], run.result["redriven"], run.result["skipped"]) == (18, 6, 12)
    assert "6 committed and 6 rolled back" in run.stderr
    reworded = store.job("redrive", START_MS, "--where", f"topic IN ('{DISCARDED}')").result
    assert (reworded["redriven"], reworded["already"]) == (0, 6)
