"""Redrive re-appends dead letters and other messages once per id."""

from collections.abc import Callable

import pytest

from tests.harness import START_MS, StoreHarness, lineage, place, raw
from tests.model.log import read_properties


@pytest.mark.slow
def test_dead_letters_are_redriven_to_all_groups_once(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    dead = {"topic": "%DLQ%g", "reconsume_times": 17}
    rows = store.append(
        {
            **dead,
            "properties": raw(UNIQ_KEY="a", RETRY_TOPIC="T", DELAY=0, REAL_TOPIC="%RETRY%g", REAL_QID=0),
        },
        {**dead, "properties": raw(UNIQ_KEY="b", RETRY_TOPIC="U", TRAN_MSG="true", TIMER_DELAY_LEVEL=3)},
        {"topic": "T", "queue_id": 2, "properties": raw(UNIQ_KEY="c")},
    )
    where = ("--where", "topic = '%DLQ%g'", "--all-groups", "--redrive-id", "monday")
    tried = store.job("redrive", START_MS + 1, *where, "--dry-run").result
    assert (tried["matched"], tried["redriven"], len(store.rows())) == (2, 0, 3)
    first = store.job("redrive", START_MS + 1, *where, "--limit", "1").result
    assert (first["matched"], first["redriven"]) == (1, 1)
    second = store.job("redrive", START_MS + 2, *where, "--limit", "1").result  # goes on after the first
    assert (second["matched"], second["redriven"]) == (1, 1)
    result = store.job("redrive", START_MS + 2, *where).result
    assert (result["matched"], result["redriven"], result["already"]) == (2, 0, 2)
    a, b = store.rows()[3:]
    assert (a.topic, a.reconsume_times, read_properties(a.properties)) == (
        "T",
        0,
        {"UNIQ_KEY": "a", "RETRY_TOPIC": "T"},
    )
    assert (b.topic, read_properties(b.properties)) == ("U", {"UNIQ_KEY": "b", "RETRY_TOPIC": "U"})
    assert lineage(a) == (rows[0].physical_offset, "redrive", "redrive:monday")
    elsewhere = ("--where", "unique_key = 'c'", "--to-topic", "V")
    assert store.job("redrive", START_MS + 3, *elsewhere).result["redriven"] == 1
    assert store.job("redrive", START_MS + 3, *elsewhere).result["redriven"] == 0
    assert store.rows()[-1].topic == "V"
    mistyped = store.job("redrive", START_MS + 3, *elsewhere[:-1], "v", exit_status=2)
    assert mistyped.result["error_code"] == "TOPIC_NOT_FOUND"
    to_all = ("--where", "unique_key = 'c'", "--all-groups")
    assert [store.job("redrive", START_MS + 4, *to_all).result["redriven"] for _ in range(2)] == [1, 0]
    assert place(store.rows()[-1]) == ("T", 2)  # it stays in its queue
    store.assert_log_invariants()


@pytest.mark.slow
def test_redriven_message_belongs_to_its_new_topic(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    origin = {"UNIQ_KEY": "a", "ORIGIN_MESSAGE_ID": "AA"}
    store.append({"topic": "%DLQ%g", "properties": raw(RETRY_TOPIC="T", **origin)})
    for topic, properties in {
        "X": origin,  # a send back writes the topic it lies in
        "T": {**origin, "RETRY_TOPIC": "T"},
        "%RETRY%g": {**origin, "RETRY_TOPIC": "T"},
    }.items():
        store.job("redrive", START_MS, "--where", "topic = '%DLQ%g'", "--to-topic", topic)
        copy = store.rows()[-1]
        assert (copy.topic, read_properties(copy.properties)) == (topic, properties)
    (sent,) = store.store.commitlog.where("topic = 'X'").collect()
    request = store.input({"physical_offset": sent.physical_offset, "delay_level": -1})
    store.job("send_back", START_MS, "--group", "h", "--input", request)
    store.job("redrive", START_MS, "--where", "topic = '%DLQ%h'")
    last = store.rows()[-1]
    assert (last.topic, read_properties(last.properties)["RETRY_TOPIC"]) == ("%RETRY%h", "X")


def test_invalid_redrive_is_rejected(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    store.put(START_MS, {"topic": "T", "delay_level": 3})
    run = store.job("redrive", START_MS, "--where", "no_such_column = 1", exit_status=2)
    assert "--where is not a valid predicate over the view messages" in run.stderr
    run = store.job("redrive", START_MS, "--where", "topic", exit_status=2)
    assert "--where is not a valid predicate" in run.stderr
    run = store.job("redrive", START_MS, "--where", "true", "--all-groups", "--group-only", exit_status=2)
    assert run.result["error_code"] == "CONFLICTING_OPTIONS"
    assert len(store.rows()) == 1


@pytest.mark.parametrize(
    ("where", "sentence"),
    [
        ("reflect('java.lang.System', 'getProperty', 'user.home') > ''", "this is a call of reflect"),
        ("EXISTS (SELECT 1 FROM text.`/etc/hosts`)", "this reads text./etc/hosts too"),
        ("topic IN (SELECT value FROM csv.`/etc/hosts`)", "this reads csv./etc/hosts too"),
        ("java_method('java.lang.Math', 'abs', -1) = '1'", "this is a call of java_method"),
    ],
)
def test_redrive_condition_must_be_read_only(
    harness: Callable[..., StoreHarness], where: str, sentence: str
) -> None:
    store = harness()
    for arguments in ((), ("--dry-run",)):
        rejected = store.job("redrive", START_MS, "--where", where, *arguments, exit_status=2)
        assert sentence in rejected.stderr


def test_redrive_maps_a_missing_queue_to_an_existing_one(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    store.job("topics", START_MS, "create", "T", "--queues", 2)
    store.append(
        *[
            {"topic": "T", "queue_id": queue, "properties": raw(UNIQ_KEY=f"k{queue}")}
            for queue in (1, 2, 3, 9)
        ]
    )
    store.job("redrive", START_MS + 1, "--where", "topic = 'T'", "--all-groups")
    copies = store.rows()[4:]
    assert place(copies[0]) == ("T", 1)
    assert {copy.queue_id for copy in copies} <= {0, 1}
    store.assert_log_invariants()


@pytest.mark.slow
def test_dead_letters_are_selected_by_their_error(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    too_large = {"properties": raw(UNIQ_KEY="large", FILL="x" * 32_700)}
    rows = store.append(*({"properties": raw(UNIQ_KEY=key)} for key in ("down", "bad", "retried")), too_large)
    errors = ["ConnectionError: down", "ValueError: bad", "ConnectionError: down", "ConnectionError: reset"]
    requests = (
        {"physical_offset": row.physical_offset, "error": error, "delay_level": level}
        for row, error, level in zip(rows, errors, (-1, -1, 0, -1), strict=True)
    )
    sent = store.job("send_back", START_MS, "--group", "g", "--input", store.input(*requests)).result
    assert (sent["sent_back"], sent["dead_lettered"], sent["oversized"]) == (1, 3, 1)
    where = ("--where", "error LIKE 'ConnectionError%'", "--all-groups")
    result = store.job("redrive", START_MS + 1, *where).result
    assert (result["matched"], result["redriven"]) == (2, 2)
    redriven = [row for row in store.rows() if row.purpose == "redrive"]
    assert [read_properties(row.properties)["UNIQ_KEY"] for row in redriven] == ["down", "large"]
