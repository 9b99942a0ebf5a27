"""Retention deletes whole segments in order, keeps pending messages and never moves an end offset back."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.maintain.operation import retention_of_run
from commitlake.pipelines.maintenance.retention import expire
from commitlake.pipelines.maintenance.retention.pending import next_pending, rolled_copies
from commitlake.pipelines.maintenance.retention.policy import Retention, expiring
from commitlake.pipelines.replication.replicate.acks import plan_ack, plan_first_ack
from commitlake.pipelines.storage.log.park import parked_rows
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CLAIMS, DERIVED, PARKED
from tests.brokers.broker_files.conftest import GOLDEN_CONF
from tests.conftest import JobRun, write_jsonl
from tests.harness import SCHEDULE, START_MS, WHEEL, StoreHarness, apply_retention, raw
from tests.model.log import read_properties
from tests.stored import log_records, table_rows

HOUR = 3_600_000
# Old enough by fileReservedTime (72 hours), at the hour of deleteWhen: four in the morning, UTC.
FOUR = START_MS - START_MS % (24 * HOUR) + (5 * 24 + 4) * HOUR
SEGMENT = 1_000
SETTINGS = {
    "mappedFileSizeCommitLog": str(SEGMENT),
    "fileReservedTime": "72",
    "clockAheadMaxSec": "100000000",
}
CONSUME = ("--group", "g", "--topic", "T", "--listener", "tests.messaging.consume.odd_listeners:ok")


def messages(count: int, **more: Any) -> list[dict[str, Any]]:
    return [{"topic": "T", "queue_id": n % 2, "tags": "a", **more} for n in range(count)]


def put_old(one: StoreHarness, *rows: dict[str, Any]) -> StoreHarness:
    one.put(START_MS, *rows)
    one.put(FOUR - HOUR, {"topic": "T", "queue_id": 0, "body": "young"})
    one.job("dispatch", FOUR - HOUR)
    return one


def old_store(harness: Callable[..., StoreHarness], *rows: dict[str, Any], **settings: str) -> StoreHarness:
    """A dispatched store whose messages are hundreds of hours old, except for the last."""
    return put_old(harness(**(SETTINGS | settings)), *rows)


def maintain(one: StoreHarness, now: int = FOUR, *arguments: Any) -> dict[str, Any]:
    return one.job("maintain", now, *arguments).result


def assert_valid(one: StoreHarness, now: int) -> None:
    one.job("validate", now, "--full")


def expiring_count(one: StoreHarness, now: int, hours: int) -> int:
    """Count the segments that a retention of these hours would delete."""
    return len(expiring(one.store.snapshot(), now, Retention(hours, unread_hours=None)).segments)


def expire_past_a_reader(one: StoreHarness) -> None:
    """Expire messages that group g has not read. Keeps the earlier store as `before`, and both runs of `maintain`."""
    put_old(one, *messages(28))
    assert one.job("consume", START_MS + 1, *CONSUME, "--max-messages", 4).result["consumed"] == 4
    one.copied("before")
    command = ("maintain", FOUR, "--retention-hours", 72)
    one.job(*command, "--dry-run").save(one.directory / "would.json")
    assert len(one.rows()) == 29
    one.job(*command).save(one.directory / "done.json")


@pytest.mark.slow
def test_expiry_cleans_every_table_and_keeps_end_offsets(prepared: Callable[..., StoreHarness]) -> None:
    one = prepared(expire_past_a_reader, **SETTINGS)
    earlier = StoreTables(one.store.spark, str(one.directory / "before" / "store"))
    before, rows = read_log_offsets(earlier.snapshot()), log_records(earlier)
    last = rows[-1].segment
    for run in ("would.json", "done.json"):
        result = JobRun.load(one.directory / run).result
        assert (result["segments_expired"], result["rolled"]) == (last // SEGMENT, 0), run

    kept = [row for row in rows if row.segment == last]
    assert [row.physical_offset for row in one.rows()] == [row.physical_offset for row in kept]
    for table in DERIVED:
        assert [row for row in table_rows(one.store, table.name) if row.segment < last] == [], table.name
    log_offsets = read_log_offsets(one.store.snapshot())
    assert (log_offsets.next_offset, log_offsets.next_queue_offsets) == (
        before.next_offset,
        before.next_queue_offsets,
    )
    assert log_offsets.append_seq > before.append_seq
    assert log_offsets.min_offset == last
    first = {
        queue: min([row.queue_offset for row in kept if row.queue_id == queue], default=next_offset)
        for (_, queue), next_offset in log_offsets.next_queue_offsets.items()
    }
    assert {queue_id: start for (_, queue_id), start in log_offsets.min_queue_offsets.items()} == first

    again = apply_retention(one.store.uri, FOUR + 1, hours=72)
    assert (again.segments, again.rolled) == (0, 0)
    assert one.put(FOUR + 2, {"topic": "T", "queue_id": 1})["first_offset"] == before.next_offset
    assert one.rows()[-1].queue_offset == before.next_of("T", 1)
    one.job("dispatch", FOUR + 3)
    assert_valid(one, FOUR + 4)


@pytest.mark.slow
def test_readers_below_the_log_start_move_to_it(prepared: Callable[..., StoreHarness]) -> None:
    one = prepared(expire_past_a_reader, **SETTINGS)
    assert "unread messages of group g" in JobRun.load(one.directory / "done.json").stderr
    (queue,) = one.store.topic_status.where("topic = 'T' AND queue_id = 0").collect()
    start, end = queue.min_offset, queue.max_offset
    pulled = one.job("query", FOUR, "pull", "--topic", "T", "--queue-id", 0, "--offset", 0).result
    assert (pulled["pull_status"], pulled["next_offset"]) == ("OFFSET_TOO_SMALL", start)
    by_time = one.job(
        "query", FOUR, "by-time", "--topic", "T", "--queue-id", 0, "--timestamp", START_MS
    ).result
    assert by_time["offset"] == start
    rest = sum(row.topic == "T" for row in table_rows(one.store, "consume_queue"))
    assert 0 < rest < 25
    assert one.job("consume", START_MS + 1, *CONSUME).result["consumed"] == rest
    offsets = table_rows(one.store, "consumer_offsets")
    assert [row.next_offset for row in offsets if (row.topic, row.queue_id) == ("T", 0)] == [end]


# The batch's last segment stays for its last message.
TRACED = [{"topic": "kept" if n == 27 else "T", "queue_id": 0, "body": str(n)} for n in range(28)]
KEEPS_TRACED = SETTINGS | {"topicReservedTime": "kept:1000000"}


def put_traced(one: StoreHarness, now: int, rows: list[dict[str, Any]]) -> JobRun:
    return one.run("put_messages", now, "--batch-id", "traced", "--trace", "--input", one.input(*rows))


def put_quarantining(one: StoreHarness, now: int, body_bytes: int, is_corrected: bool) -> JobRun:
    """Put a batch of four rows, of which the third is invalid until it is corrected."""
    rows = [{"topic": "T", "queue_id": 0, "body": str(n) * body_bytes} for n in range(4)]
    rows[2]["queue_id"] = 0 if is_corrected else -1
    source = one.input(*rows)
    return one.run("put_messages", now, "--batch-id", "mine", "--on-bad", "quarantine", "--input", source)


def expire_into_a_batch(one: StoreHarness) -> None:
    """Expire the first messages of the traced batch. A young batch with an invalid row follows it."""
    assert put_traced(one, START_MS, TRACED).result["appended"] == 28
    assert put_quarantining(one, FOUR - HOUR, 1, is_corrected=False).result["appended"] == 3
    one.job("dispatch", FOUR - HOUR)
    assert maintain(one)["segments_expired"] > 1


def assert_reused(run: JobRun) -> None:
    assert (run.exit_status, run.result["error_code"]) == (2, "BATCH_ID_REUSED")


def batch_begins_the_log(one: StoreHarness) -> bool:
    first = min(row.physical_offset for row in one.rows() if row.append_id.startswith("mine:"))
    return first == read_log_offsets(one.store.snapshot()).min_offset


@pytest.mark.slow
def test_partly_expired_batch_is_not_put_again(prepared: Callable[..., StoreHarness]) -> None:
    one = prepared(expire_into_a_batch, **KEEPS_TRACED)
    left = one.rows()
    assert 0 < sum(row.append_id.startswith("traced:") for row in left) < 28
    again = put_traced(one, FOUR + 1, TRACED)
    assert (again.exit_status, again.result["appended"], again.result["already"]) == (0, 0, 28)
    assert one.rows() == left
    assert_reused(put_traced(one, FOUR + 2, [row | {"body": f"another {row['body']}"} for row in TRACED]))


@pytest.mark.slow
def test_corrected_input_is_detected_after_expiry(prepared: Callable[..., StoreHarness]) -> None:
    one = prepared(expire_into_a_batch, **KEEPS_TRACED)
    assert not batch_begins_the_log(one)
    assert_reused(put_quarantining(one, FOUR + 2, 1, is_corrected=True))


@pytest.mark.slow
def test_corrected_input_is_detected_at_the_log_start(harness: Callable[..., StoreHarness]) -> None:
    one = harness(**SETTINGS)
    one.put(START_MS, *messages(28))
    # A message of most of a segment begins one.
    assert put_quarantining(one, FOUR - HOUR, 700, is_corrected=False).result["appended"] == 3
    one.job("dispatch", FOUR - HOUR)
    assert apply_retention(one.store.uri, FOUR, hours=72).segments > 1
    assert batch_begins_the_log(one)
    assert_reused(put_quarantining(one, FOUR + 2, 700, is_corrected=True))


@pytest.mark.slow
def test_immediately_due_import_stays_due_after_rolling(
    harness: Callable[..., StoreHarness],
) -> None:
    """Its due time is later than its level allows. That rule applies to imported rows, and the copy is not imported."""
    one = harness(**SETTINGS, messageDelayLevel="1s 5s 10s")
    far = raw(UNIQ_KEY="far", DELAY=3, REAL_TOPIC="T", REAL_QID=0)
    due = FOUR + 100 * HOUR
    one.append(
        {"topic": SCHEDULE, "queue_id": 2, "append_id": "import:0-9", "due_ms": due, "properties": far},
        {
            "topic": SCHEDULE,
            "queue_id": 2,
            "append_id": "own",
            "due_ms": due,
            "properties": far.replace("far", "own"),
        },
    )
    one.write_floors(half=0)
    one.put(START_MS, *messages(10))
    one.put(FOUR - HOUR, *messages(3, body="young"))
    one.job("dispatch", FOUR - HOUR)
    assert apply_retention(one.store.uri, FOUR, hours=72).rolled == 2
    assert one.deliver(FOUR)["delivered"] == 1
    assert [row.topic for row in one.by_key("far")][-1] == "T"
    assert one.deliver(due)["delivered"] == 1


@pytest.mark.slow
def test_pending_messages_are_rolled_and_delivered_once(harness: Callable[..., StoreHarness]) -> None:
    due, level_due = FOUR + 10 * HOUR, START_MS + 9 * 24 * HOUR
    one = harness(**SETTINGS, messageDelayLevel="1s 9d")
    half = {"topic": "T", "transaction": True, "producer_group": "p"}
    one.put(
        START_MS,
        {"topic": "T", "unique_key": "level", "delay_level": 2},
        {"topic": "T", "unique_key": "timer", "deliver_at_ms": due},
        {"topic": "T", "unique_key": "cancelled", "deliver_at_ms": due},
        {"topic": "T", "unique_key": "cancel", "cancel_unique_key": "cancelled", "deliver_at_ms": due},
        {"topic": "T", "unique_key": "done", "delay_level": 1},
        {"unique_key": "open", **half},
        {"unique_key": "ended", **half},
        *messages(10),
    )
    assert one.deliver(START_MS + 1_000)["delivered"] == 1
    (ended,) = one.by_key("ended")
    end = {"producer_group": "p", "state": "COMMIT"}
    named = one.input({**end, "physical_offset": ended.physical_offset, "queue_offset": ended.queue_offset})
    assert one.job("end_transactions", START_MS + 2_000, "--input", named).result["committed"] == 1
    one.put(FOUR - HOUR, *messages(3, body="young"))
    one.job("dispatch", FOUR - HOUR)
    waited = {row.unique_key for row in one.store.scheduled_messages.collect()}
    owed = {name: one.by_key(name)[0] for name in ("level", "timer", "cancel", "open")}

    assert maintain(one, FOUR, "--dry-run")["rolled"] == 4
    done = maintain(one)
    assert done["rolled"] == 4
    assert done["segments_expired"] > 1
    rolled = [row for row in one.rows() if row.purpose == "roll"]
    assert {read_properties(row.properties)["UNIQ_KEY"] for row in rolled} == set(owed)
    same = (
        "topic",
        "queue_id",
        "flag",
        "sys_flag",
        "body",
        "born_timestamp",
        "due_ms",
        "reconsume_times",
    )
    for row in rolled:
        source = owed[read_properties(row.properties)["UNIQ_KEY"]]
        assert [row[name] for name in same] == [source[name] for name in same]
        roll_count = {"TIMER_ROLL_TIMES": "1"} if row.topic == WHEEL else {}
        assert read_properties(row.properties) == read_properties(source.properties) | roll_count
        assert (row.source_offset, row.claim) == (source.physical_offset, "settle")
    one.job("dispatch", FOUR + 1)
    assert {row.unique_key for row in one.store.scheduled_messages.collect()} == waited
    assert_valid(one, FOUR + 2)

    assert one.deliver(due + 1_000)["delivered"] == 1
    assert one.deliver(level_due)["delivered"] == 1
    (half_copy,) = one.by_key("open")
    named = one.input({**end, "physical_offset": half_copy.physical_offset})
    assert one.job("end_transactions", FOUR, "--input", named).result["committed"] == 1
    back = [
        read_properties(row.properties).get("UNIQ_KEY")
        for row in one.rows()
        if row.purpose in ("deliver", "commit")
    ]
    assert sorted(key for key in back if key in owed) == ["level", "open", "timer"]
    one.job("dispatch", level_due)
    assert maintain(one, level_due, "--retention-hours", 1)["rolled"] == 0
    assert_valid(one, level_due)


@pytest.mark.slow
def test_previously_expired_rows_hide_no_pending_message(
    harness: Callable[..., StoreHarness],
) -> None:
    one = harness(**SETTINGS)
    half = {"topic": "T", "transaction": True, "producer_group": "p"}
    short = [{"topic": "T", "unique_key": key, "delay_level": 1} for key in ("short 1", "short 2")]
    one.put(START_MS, *short, {"unique_key": "ended", **half})
    assert one.deliver(START_MS + 2_000)["delivered"] == 2
    (ended,) = one.by_key("ended")
    end = {"producer_group": "p", "state": "COMMIT", "physical_offset": ended.physical_offset}
    assert one.job("end_transactions", START_MS + 2_000, "--input", one.input(end)).result["committed"] == 1
    one.put(START_MS + 3_000, *messages(10))
    later, far = START_MS + 30 * HOUR, FOUR + 300 * HOUR
    timers = [{"topic": "T", "unique_key": f"far {n}", "deliver_at_ms": far} for n in range(9)]
    one.put(later, *timers, {"unique_key": "open", **half}, *messages(10))
    one.put(FOUR - HOUR, {"topic": "T", "queue_id": 0, "body": "young"})
    one.job("dispatch", FOUR - HOUR)
    # The sorted run of the parked rows is large, and stays as it is; that of their claims is sorted again.
    with mock.patch.object(expire, "LARGE_RUN_ROWS", 6):
        apply_retention(one.store.uri, START_MS + 90 * HOUR, hours=80)
    stayed = {row.unique_key for row in table_rows(one.store, PARKED.name)}
    assert {"short 1", "short 2", "ended"} < stayed
    assert table_rows(one.store, CLAIMS.name) == []

    assert maintain(one, FOUR, "--retention-hours", 50, "--dry-run")["rolled"] == 10
    with mock.patch.object(expire, "MAX_COPIES_PER_APPEND", 2):
        assert apply_retention(one.store.uri, FOUR, hours=50).rolled == 10
    one.job("dispatch", FOUR)
    assert [row.unique_key for row in one.store.half_messages.collect()] == ["open"]
    assert one.deliver(far + 1_000)["delivered"] == 9


@pytest.mark.slow
def test_stale_parked_rows_hide_no_pending_message(
    harness: Callable[..., StoreHarness],
) -> None:
    one = harness(**SETTINGS)
    one.put(START_MS, {"topic": "T", "unique_key": "timer", "deliver_at_ms": START_MS + 10 * HOUR})
    (timer,) = one.by_key("timer")

    def ahead_of_the_log(at: Snapshot, condition: Column) -> DataFrame:
        rows = parked_rows(at, condition)
        moved = {"physical_offset": F.explode(F.array(F.lit(1), F.lit(2))), "due_ms": F.lit(START_MS)}
        return rows.unionByName(rows.withColumns(moved))

    with mock.patch("commitlake.pipelines.maintenance.retention.pending.parked_rows", ahead_of_the_log):
        found = next_pending(one.store.snapshot(), SEGMENT, limit=2, now_ms=FOUR)
    assert found.column("source_offset").to_pylist() == [timer.physical_offset]


@pytest.mark.parametrize(("before", "after"), [(32_748, 32_767), (32_749, 32_749), (32_767, 32_767)])
def test_rolled_message_with_full_properties_is_unchanged(
    before: int, after: int, harness: Callable[..., StoreHarness]
) -> None:
    """A record has two bytes for the length of its properties."""
    one = harness()
    one.put(START_MS, {"topic": "T", "unique_key": "timer", "deliver_at_ms": START_MS + 10 * HOUR})
    padding = F.repeat(F.lit("x"), before - F.length("properties") - len("PAD\x01\x02"))
    padded = F.concat("properties", F.lit("PAD\x01"), padding, F.lit("\x02"))
    rows = one.store.commitlog.withColumns({"properties": padded, "order": F.lit(0)})
    (copy,) = (
        rolled_copies(rows, START_MS, F.lit(False)).select(F.length("properties").alias("length")).collect()
    )
    assert copy.length == after


@pytest.mark.slow
def test_segment_expiry_rules(
    harness: Callable[..., StoreHarness], store: StoreTables, commitlake: Callable[..., JobRun]
) -> None:
    one = old_store(harness, *messages(10))
    later = one.job("maintain", FOUR + HOUR, "--dry-run")
    assert later.result["segments_expired"] == 0
    forced = maintain(one, FOUR + HOUR, "--dry-run", "--force")["segments_expired"]
    assert forced == expiring_count(one, FOUR + HOUR, hours=1) > 0
    assert maintain(one, FOUR + HOUR, "--dry-run", "--retention-hours", 200)["segments_expired"] == 0
    far = one.run("maintain", FOUR * 10, "--dry-run")
    assert (far.exit_status, far.result["error_code"] == "CLOCK_AHEAD") == (2, True)
    one.put(FOUR, *messages(10))  # some segments more, which dispatch has not followed
    assert expiring_count(one, FOUR + 100 * HOUR, hours=72) == forced
    empty = commitlake("maintain", "--store", store.uri, "--retention-hours", 0).result
    assert (empty["segments_expired"], empty["rolled"]) == (0, 0)


@pytest.mark.slow
def test_segment_is_kept_for_a_reporting_slave(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    """A slave that joined but never reported does not hold segments, because its first run may have failed for good."""
    one = old_store(harness, *messages(30))
    uri = str(tmp_path / "slave")
    first = partial(plan_first_ack, replica_id="1", uri=uri, now_ms=START_MS, has_log=False)
    commit(one.store, first)
    assert expiring_count(one, FOUR, hours=72) > 1
    commit(one.store, lambda at: plan_ack(at, "1", uri, SEGMENT, START_MS))
    kept = one.job("maintain", FOUR, "--dry-run")
    assert kept.result["segments_expired"] == 1
    cycle = one.job("run_cycle", FOUR)
    for warned in (kept, cycle):
        assert "--forget-replica 1" in warned.stderr


@pytest.mark.slow
def test_segment_is_kept_for_longer_topic_retention(harness: Callable[..., StoreHarness]) -> None:
    audit = {"topic": "audit", "queue_id": 0, "body": "kept"}
    one = old_store(
        harness,
        *messages(12),
        audit,
        *messages(12),
        topicReservedTime="audit:1000; T:1",
        fileReservedTime="2",
    )
    kept = next(row.segment for row in one.rows() if row.topic == "audit")
    last = one.rows()[-1].segment
    assert 0 < kept < last
    would = expiring_count(one, FOUR, hours=1)
    at_four = ("--store", one.store.uri, "--now", FOUR)
    done = one.commitlake("maintain", *at_four, "--retention-hours", 1)
    assert done.exit_status == 0, done.stderr
    assert done.result["segments_expired"] == would == kept // SEGMENT
    assert "topic audit keeps its messages for 1000 hours" in done.stderr
    assert min(row.segment for row in one.rows()) == kept
    # Its time is over to the millisecond.
    assert expiring_count(one, START_MS + 1000 * HOUR - 1, hours=2) == 0
    assert (
        apply_retention(one.store.uri, START_MS + 1000 * HOUR, hours=2).segments == (last - kept) // SEGMENT
    )
    assert_valid(one, START_MS + 1000 * HOUR)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("given", "retention_hours", "is_time", "expected"),
    [
        ({}, None, False, None),
        ({}, None, True, None),
        ({"unreadReservedTime": "0"}, None, True, None),
        ({}, 5, True, Retention(5, unread_hours=5)),
        ({"fileReservedTime": "48"}, None, True, Retention(48, unread_hours=None)),
        ({"fileReservedTime": "48"}, None, False, None),
        ({"fileReservedTime": "48"}, 5, True, Retention(5, unread_hours=5)),
        ({"fileReservedTime": "48", "unreadReservedTime": "0"}, None, True, Retention(48, unread_hours=48)),
    ],
)
def test_store_without_retention_keeps_everything_by_default(
    given: dict[str, str], retention_hours: int | None, is_time: bool, expected: Retention | None
) -> None:
    run = mock.Mock(store=mock.Mock(settings=Settings.of(given)))
    assert retention_of_run(run, retention_hours, is_time) == expected
    assert run.info.called == (expected is None)


@pytest.mark.nightly
def test_imported_store_keeps_its_last_segment(
    golden_broker: Callable[[str], Path],
    commitlake: Callable[..., JobRun],
    store: StoreTables,
    tmp_path: Path,
) -> None:
    conf, at = tmp_path / "broker.conf", ("--store", tmp_path / "store")
    conf.write_text(GOLDEN_CONF)

    def job(name: str, *arguments: Any) -> dict[str, Any]:
        run = commitlake(name, *at, "--quiet", *arguments)
        assert run.exit_status == 0, run.stderr
        return run.result

    job("import_store", "--from", golden_broker("a"), "--broker-conf", conf)
    job("export_store", "--to", tmp_path / "export")
    imported = StoreTables(store.spark, str(tmp_path / "store"))
    last = imported.commitlog.agg(F.max("segment")).first()[0]
    waiting = {
        view: sorted(row.unique_key or "" for row in getattr(imported, view).collect())
        for view in ("scheduled_messages", "half_messages")
    }
    before = read_log_offsets(imported.snapshot())
    assert job("maintain", "--retention-hours", 0)["segments_expired"] == 0  # it is not dispatched
    job("dispatch")
    done = job("maintain", "--retention-hours", 0)
    assert done["segments_expired"] > 0
    assert done["rolled"] >= len(waiting["scheduled_messages"]) + len(waiting["half_messages"])
    kept = imported.commitlog
    assert kept.agg(F.min("segment")).first()[0] == last
    assert kept.where("purpose IS NULL").agg(F.max("physical_offset")).first()[0] < before.next_offset

    job("put_messages", "--input", write_jsonl(tmp_path / "put.jsonl", [{"topic": "Expiry", "body": "b"}]))
    job("dispatch")
    for view, keys in waiting.items():
        assert sorted(row.unique_key or "" for row in getattr(imported, view).collect()) == keys, view
    listener = ("--listener", "tests.messaging.consume.odd_listeners:ok")
    assert job("consume", "--group", "g", "--topic", "Expiry", *listener)["consumed"] == 1
    job("validate", "--full")
    exported = job("export_store", "--to", tmp_path / "export")  # over one that has the expired segments
    back = ("--store", tmp_path / "back", "--quiet", "--from", tmp_path / "export")
    again = commitlake("import_store", *back, "--broker-conf", conf)
    assert again.result["messages"] == exported["messages"] == kept.count(), again.stderr
