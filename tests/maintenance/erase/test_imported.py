"""Erase from a mirror, whose broker keeps the data and goes on copying it, and export the result to a broker."""

import zlib
from dataclasses import replace

import pytest

from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.export_store.test_rocketmq_opens_it import asked
from tests.harness import SCHEDULE, START_MS, WHEEL, raw
from tests.maintenance.erase.scan import files_with
from tests.model.records import Record, place, write_commitlog, write_queue

pytestmark = pytest.mark.slow

MARKER = "zqalice"
SETTINGS = {
    "mappedFileSizeCommitLog": "4096",
    "mappedFileSizeConsumeQueue": "6000",
    "maxHashSlotNum": "200",
    "maxIndexNum": "1000",
}


def of_alice(topic: str, key: str, queue_offset: int = 0, **properties: str) -> Record:
    named = {"UNIQ_KEY": f"{MARKER}-{key}", "KEYS": MARKER, **properties}
    return Record(topic, MARKER.encode(), named, queue_offset=queue_offset)


def write_broker(root, records: list[Record]) -> list[Record]:
    placed = place(records, 4096)
    write_commitlog(root, placed, 4096)
    for topic in {record.topic for record in placed}:
        entries = [(one.physical_offset, one.size_bytes, 0) for one in placed if one.topic == topic]
        write_queue(root, topic, 0, entries)
    return placed


def test_mirror_round_does_not_restore_data(harness, tmp_path) -> None:
    one, broker = harness(**SETTINGS), tmp_path / "broker"
    delay = {"DELAY": "1", "REAL_TOPIC": "orders", "REAL_QID": "0"}
    # Another message that shares a unique key with an erased one.
    other = Record("orders", b"bob", {"UNIQ_KEY": "shared"}, queue_offset=1, born_timestamp=5)
    records = [
        of_alice("orders", "", UNIQ_KEY="shared"),
        other,
        of_alice(SCHEDULE, "delayed", **delay),
        replace(of_alice("%RETRY%g", "", UNIQ_KEY="shared", RETRY_TOPIC="orders"), born_timestamp=9),
    ]
    write_broker(broker, records)
    one.job("import_store", START_MS, "--from", broker, "--follow", "--every", 1, "--for", 0)
    where = f"body_text = '{MARKER}' AND topic IN ('orders', '{SCHEDULE}') AND queue_offset = 0"
    result = one.job("erase", START_MS, "--where", where, "--reason", "ticket 1", "--purge").result
    assert (result["matched"], result["erased"], result["state"]) == (2, 3, "complete")

    trace = Record(
        "RMQ_SYS_TRACE_TOPIC", zlib.compress(b"Pub"), {"KEYS": f"{MARKER}-delayed {MARKER}"}, sys_flag=1
    )
    later = [of_alice("orders", "delayed", 2, **delay), trace, replace(other, body=b"later", queue_offset=3)]
    write_broker(broker, [*records, *later])
    one.job("import_store", START_MS, "--from", broker, "--follow", "--every", 1, "--for", 0)
    assert files_with(MARKER, one.store.uri) == []
    assert sorted(row.body_text for row in one.store.messages.collect()) == ["bob", "later"]
    assert [row.state for row in one.store.erasures.collect()] == ["complete"] * 5


def test_other_members_of_a_batch_are_kept(harness, tmp_path) -> None:
    one, broker = harness(**SETTINGS), tmp_path / "broker"
    batch = [
        Record("orders", name.encode(), (raw(UNIQ_KEY=name) + raw(UNIQ_KEY="batch")).encode(), queue_offset=n)
        for n, name in enumerate((MARKER, "bob"))
    ]

    def retries(topic):
        ids = [f"0A00000200002A9F{member.physical_offset:016X}" for member in place(batch, 4096)]
        return [
            replace(member, topic=topic, properties={"UNIQ_KEY": "batch", "ORIGIN_MESSAGE_ID": origin})
            for member, origin in zip(batch, ids, strict=True)
        ]

    # A broker that decompresses a body for a retry changes its CRC.
    compressed = Record("other", zlib.compress(MARKER.encode()), {"UNIQ_KEY": "single"}, sys_flag=1)
    decompressed = replace(compressed, topic="%RETRY%h_other", body=MARKER.encode(), sys_flag=0)
    records = [*batch, *retries("%RETRY%g"), compressed, decompressed]
    write_broker(broker, records)
    one.job("import_store", START_MS, "--from", broker, "--follow", "--every", 1, "--for", 0)
    where = f"body_text = '{MARKER}' AND topic IN ('orders', 'other')"
    assert one.job("erase", START_MS, "--where", where, "--reason", "ticket 1").result["erased"] == 4

    write_broker(broker, [*records, *retries("%DLQ%g")])
    one.job("import_store", START_MS, "--from", broker, "--follow", "--every", 1, "--for", 0)
    kept = sorted((row.topic, row.body_text) for row in one.store.messages.collect())
    assert kept == [("%DLQ%g", "bob"), ("%RETRY%g", "bob"), ("orders", "bob")]


def test_broker_opens_an_export_with_erasures(harness, commitlake, tmp_path) -> None:
    one, export = harness(**SETTINGS), tmp_path / "export"
    one.put(
        START_MS,
        *({"topic": "T", "queue_id": 0, "body": name, "keys": name} for name in ("bob", MARKER, "eve")),
    )
    one.put(START_MS, {"topic": "T", "queue_id": 1, "body": MARKER, "delay_ms": 60_000})
    batch = {"topic": "B", "sys_flag": 0xC0, "properties": raw(INNER_NUM=3, UNIQ_KEY=MARKER)}
    one.append(batch, {"topic": "C", "properties": raw(KEYS=MARKER, **{"__CRC32#": "1234567890"})})
    one.job("export_store", START_MS, "--to", export)
    where = f"body_text = '{MARKER}' OR topic IN ('B', 'C')"
    request = ("erase", START_MS, "--where", where, "--reason", "ticket 1")
    refused = one.job(*request, exit_status=1)
    assert (refused.result["error_code"], one.store.erasures.count()) == ("ERASURE_COVERS_OTHERS", 0)
    assert "covers 3 messages" in refused.stderr
    erased = one.job(*request, "--whole-messages")
    assert erased.result["by_topic"] == {"B": 1, "C": 1, "T": 1, WHEEL: 1}
    one.job("export_store", START_MS, "--to", export)
    assert files_with(MARKER, export) == []

    rows = one.rows()
    assert (rows[4].sys_flag & 0xFFFF, rows[4].properties[:12]) == (0x80, raw(INNER_NUM=3))
    last = (export / "commitlog" / ("0" * 20)).read_bytes()[rows[5].physical_offset :][: rows[5].size_bytes]
    assert int(last[-11:-1][::-1]) == zlib.crc32(last[:-20]) & 0x7FFF_FFFF

    imported = StoreTables(one.store.spark, str(tmp_path / "imported"))
    assert commitlake("import_store", "--store", imported.uri, "--from", export).exit_status == 0
    assert (imported.messages.count(), imported.erasures.count()) == (2, 4)

    # Without a checkpoint, the broker verifies every record, as after a crash.
    (export / "checkpoint").unlink()
    (export / "abort").touch()
    questions = [("store",), ("pull", "T", 0, 0, 32), ("key", "T", MARKER, 32), ("put", "T", 0)]
    end = rows[-1].physical_offset + rows[-1].size_bytes
    assert asked(export, 4096, questions) == [f"0\t{end}", "FOUND\t3\t0\t3\t0,1,2", "", "PUT_OK\t3"]
