"""An import reports truncated tails, changing files and invalid names."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.import_store.test_import_store import (
    SEGMENT_BYTES,
    Commitlake,
    bodies,
    small_log,
    write_broker,
)
from tests.model.records import Record, place, write_commitlog, write_queue
from tests.stored import table_rows


@pytest.fixture
def store(new_store: Callable[..., StoreTables]) -> StoreTables:
    return new_store(mappedFileSizeCommitLog=str(SEGMENT_BYTES))


@pytest.fixture
def broker(tmp_path: Path) -> Path:
    return write_broker(tmp_path / "broker", small_log(10))


def test_truncated_tail_is_reported_and_the_rest_imported(
    commitlake: Commitlake, store: StoreTables, broker: Path
):
    last = small_log(10)[9]
    file = broker / "commitlog" / f"{2 * SEGMENT_BYTES:020d}"
    content = bytearray(file.read_bytes())
    content[last.physical_offset % SEGMENT_BYTES + 100] ^= 0xFF
    file.write_bytes(content)
    (broker / "config").mkdir()
    (broker / "config" / "delayOffset.json").write_text('{"offsetTable":{1:7}}')
    write_queue(broker, "SCHEDULE_TOPIC_XXXX", 0, [(0, 217, 0), (last.physical_offset, 217, 0)])
    run = commitlake("import_store", "--store", store.uri, "--from", broker, "--quiet")
    assert (run.exit_status, run.result["messages"], run.result["truncated_at"]) == (
        0,
        9,
        last.physical_offset,
    )
    assert f"truncated at {last.physical_offset}" in run.stderr
    assert "its CRC does not match" in run.stderr
    assert bodies(store) == list(range(9))
    log_offsets = read_log_offsets(store.snapshot())
    assert (log_offsets.next_offset, log_offsets.next_of("orders", 1)) == (last.physical_offset, 4)
    # The level had delivered more than what is left of its queue: what comes there next is not delivered yet.
    assert [row.position for row in store.floors.where("follower = 'schedule:1'").collect()] == [1]
    again = commitlake("import_store", "--store", store.uri, "--from", broker)
    assert (again.exit_status, again.result["messages"], again.result["truncated_at"]) == (
        0,
        0,
        last.physical_offset,
    )


@pytest.mark.usefixtures("on_driver_and_executors")
def test_file_changed_after_the_survey_stops_the_import(
    commitlake: Commitlake, store: StoreTables, broker: Path, monkeypatch: pytest.MonkeyPatch
):
    file = broker / "commitlog" / f"{2 * SEGMENT_BYTES:020d}"
    sound = file.read_bytes()
    changed = bytearray(sound)
    changed[small_log(10)[9].physical_offset % SEGMENT_BYTES + 4] ^= 0xFF
    with monkeypatch.context() as meanwhile:
        meanwhile.setattr(
            "commitlake.pipelines.brokers.import_store.operation.BrokerImport._report_log",
            lambda run, log: file.write_bytes(changed),
        )
        stopped = commitlake("import_store", "--store", store.uri, "--from", broker, "--quiet")
    assert stopped.exit_status == 1
    (told,) = stopped.stderr.splitlines()
    told = told.removeprefix("error: ").removeprefix(
        "import_store failed: "
    )  # which an error of an executor has
    assert told.startswith(f"commitlog/{file.name} changed while it was read: ")
    assert "2265" in told
    assert "2482" in told
    assert bodies(store) == []
    file.write_bytes(sound)
    assert commitlake("import_store", "--store", store.uri, "--from", broker).exit_status == 0
    assert bodies(store) == list(range(10))


@pytest.mark.usefixtures("on_driver_and_executors")
@pytest.mark.parametrize(
    ("what", "complaint"),
    [
        ("delete", "no longer exists"),
        ("cut", "Segment 00000000000000000000 ends at byte 300 of 1024: it became shorter while it was read"),
    ],
)
def test_file_deleted_during_the_read_gives_a_clear_error(
    commitlake: Commitlake,
    store: StoreTables,
    broker: Path,
    monkeypatch: pytest.MonkeyPatch,
    what: str,
    complaint: str,
):
    first = broker / "commitlog" / f"{0:020d}"
    sound = first.read_bytes()

    def change(run: object, log: object) -> None:
        first.unlink() if what == "delete" else first.write_bytes(sound[:300])

    monkeypatch.setattr(
        "commitlake.pipelines.brokers.import_store.operation.BrokerImport._report_log", change
    )
    stopped = commitlake("import_store", "--store", store.uri, "--from", broker, "--quiet")
    assert stopped.exit_status == 1
    (told,) = stopped.stderr.splitlines()
    assert complaint in told
    assert bodies(store) == []


def test_offsets_past_a_truncation_are_moved_back(commitlake: Commitlake, store: StoreTables, broker: Path):
    last = small_log(10)[9]
    file = broker / "commitlog" / f"{2 * SEGMENT_BYTES:020d}"
    content = bytearray(file.read_bytes())
    content[last.physical_offset % SEGMENT_BYTES + 100] ^= 0xFF
    file.write_bytes(content)
    (broker / "config").mkdir()
    (broker / "config" / "consumerOffset.json").write_text('{"offsetTable":{"orders@G":{0:5,1:5,9:3}}}')
    run = commitlake("import_store", "--store", store.uri, "--from", broker, "--quiet")
    assert run.exit_status == 0, run.stderr
    offsets = {row.queue_id: row.next_offset for row in table_rows(store, "consumer_offsets")}
    # Nothing is known of queue 9: its rows may have expired.
    assert offsets == {0: 5, 1: 4, 9: 3}
    assert "group G has offset 5 in queue orders:1, which ends at 4" in run.stderr


@pytest.mark.parametrize("has_body", [True, False])
def test_partly_flushed_record_is_reported(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path, has_body: bool
):
    """A broker's own recovery takes it: its lengths add up, and a CRC is of the body alone."""
    records = small_log(3)
    body = records[-1].body if has_body else b""
    torn = replace(records[-1], body=body, properties={"UNIQ_KEY": "k", "KEYS": "of a message"})
    records = place([*records[:-1], torn], SEGMENT_BYTES)
    root = write_broker(tmp_path / "broker", records)
    file = root / "commitlog" / f"{0:020d}"
    content = bytearray(file.read_bytes())
    end = records[-1].physical_offset + records[-1].size_bytes
    content[end - 20 : end] = bytes(20)
    file.write_bytes(content)
    run = commitlake("import_store", "--store", store.uri, "--from", root, "--quiet")
    assert (run.exit_status, run.result["messages"], run.result["truncated_at"]) == (0, 3, None), run.stderr
    (told,) = run.stderr.splitlines()
    assert told.startswith(f"warning: 1 records end in zeros, the first at {records[-1].physical_offset}: ")


@pytest.mark.nightly
def test_invalid_names_are_reported_and_create_no_metadata(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path
):
    bad = "T') OR ('1' = '1"
    records = place(
        [Record(topic=bad, body=b"hidden"), Record(topic="T.dots"), Record(topic="T")], SEGMENT_BYTES
    )
    root = tmp_path / "broker"
    write_commitlog(root, records, SEGMENT_BYTES)
    config = root / "config"
    config.mkdir()
    topic = {"perm": 6, "readQueueNums": 1, "writeQueueNums": 1}
    (config / "topics.json").write_text(json.dumps({"topicConfigTable": {bad: topic, "T": topic}}))
    (config / "subscriptionGroup.json").write_text(
        json.dumps({"subscriptionGroupTable": {"G h": {}, "G": {}}})
    )
    offsets = {f"{bad}@G": {"0": 1}, "T@G h": {"0": 1}, "T@G": {"0": 1}}
    (config / "consumerOffset.json").write_text(json.dumps({"offsetTable": offsets}))
    filters = {
        group: {"expressionType": kind, "expression": text}
        for group, kind, text in (("G", "SQL92", "a > 1"), ("H", "CLASS", "os:abort"))
    }
    (config / "consumerFilter.json").write_text(
        json.dumps({"filterDataByTopic": {"T": {"groupFilterData": filters}}})
    )
    run = commitlake("import_store", "--store", store.uri, "--from", root, "--quiet")
    assert (run.exit_status, run.result["messages"]) == (0, 3), run.stderr
    told = run.stderr.splitlines()
    assert [line.split(";")[0] for line in told] == [
        "warning: the subscription of group H to topic T has type 'CLASS'",
        f'warning: topic "{bad}" has the character "\'"',
        'warning: group "G h" has the character " "',
        'warning: topic "T.dots" has the character "."',
    ]
    assert {row.topic for row in table_rows(store, "topics")} & {bad, "T", "T.dots"} == {"T"}
    assert {row.group for row in table_rows(store, "subscription_groups")} & {"G h", "G"} == {"G"}
    assert [(row.group, row.topic) for row in table_rows(store, "consumer_offsets")] == [("G", "T")]
    assert [(row.group, row.expression) for row in table_rows(store, "subscriptions")] == [("G", "a > 1")]
    # What was written under the name can be read.
    assert commitlake("dispatch", "--store", store.uri).exit_status == 0
    asked = ("--topic", bad, "--queue-id", 0, "--offset", 0, "--output", "json")
    pulled = commitlake("query", "pull", "--store", store.uri, *asked)
    assert (pulled.exit_status, json.loads(pulled.lines[0])["body_text"]) == (0, "hidden"), pulled.stderr
    # No job makes such a topic either.
    where = ("--where", "body_text = 'hidden'")
    for target in (("--all-groups",), ("--to-topic", "T.dots")):
        moved = commitlake("redrive", "--store", store.uri, *where, *target)
        assert (moved.exit_status, "--to-topic" in moved.stderr) == (
            2,
            True,
        )
    assert commitlake("redrive", "--store", store.uri, *where, "--to-topic", "T").exit_status == 0
    assert {row.topic for row in table_rows(store, "topics")} & {bad, "T", "T.dots"} == {"T"}


@pytest.mark.slow
def test_topic_without_write_queues_is_reported(commitlake: Commitlake, store: StoreTables, tmp_path: Path):
    """A broker's operator takes a topic's queues away like this before it is deleted; TBW102 is what new topics copy."""
    root = tmp_path / "broker"
    write_commitlog(root, place([Record(topic="T")], SEGMENT_BYTES), SEGMENT_BYTES)
    (root / "config").mkdir()
    topic = {"perm": 7, "readQueueNums": 4, "writeQueueNums": 0}
    (root / "config" / "topics.json").write_text(
        json.dumps({"topicConfigTable": {"T": topic, "TBW102": topic, "U": {**topic, "writeQueueNums": -1}}})
    )
    assert commitlake("import_store", "--store", store.uri, "--from", root).exit_status == 0
    rows = tmp_path / "rows.jsonl"
    for name, selector, more in (
        ("T", "round_robin", {}),
        ("T", "hash", {"sharding_key": "k"}),
        ("T", "random", {}),
        ("T", "round_robin", {"batch": "b"}),
        ("U", "round_robin", {}),
        ("new", "round_robin", {}),
    ):
        rows.write_text(json.dumps({"topic": name, "body": "b", **more}) + "\n")
        put = commitlake("put_messages", "--store", store.uri, "--input", rows, "--selector", selector)
        assert put.exit_status == 2
        assert f"topic {name} has no write queues" in put.stderr
    kept = commitlake("put_messages", "--store", store.uri, "--input", rows, "--on-bad", "quarantine")
    assert (kept.exit_status, kept.result["rejected"], kept.result["appended"]) == (0, 1, 0), kept.stderr
    for target in (("--all-groups",), ("--to-topic", "new")):
        moved = commitlake("redrive", "--store", store.uri, "--where", "topic = 'T'", *target)
        assert (moved.exit_status, "has no write queues" in moved.stderr) == (2, True), moved.stderr
    assert "new" not in {row.topic for row in table_rows(store, "topics")}
