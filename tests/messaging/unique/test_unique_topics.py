"""Unique topics through every way in, and in combination with the rest of a message's life."""

import base64
import json
import shutil
import uuid
import zlib

import pytest

from commitlake import BadInput, Producer, Store
from commitlake.pipelines.messaging.inbox.kept import list_kept
from commitlake.pipelines.messaging.produce import accepted_input, counted_input, put_input
from commitlake.pipelines.messaging.transaction import TransactionState
from commitlake.pipelines.messaging.unique import holders
from commitlake.pipelines.storage.store import direct_reads
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.schemas import STORE_SETTINGS
from tests.brokers.gateway.serving import serving
from tests.harness import HALF, START_MS, apply_retention
from tests.messaging.inbox.drains import DrainingStore
from tests.messaging.produce.conftest import crash_after as crash_after
from tests.model.log import read_properties
from tests.stored import log_records, table_rows

HOUR_MS = 3_600_000
SETTINGS = {"mappedFileSizeCommitLog": "4096", "clockAheadMaxSec": "0"}


def row(key, body=None, **columns):
    return {"topic": "T", "unique_key": key, "body": key if body is None else body, **columns}


def half(key, body=None):
    return row(key, body, transaction=True, producer_group="pg")


class Billing:
    """A store whose topic T is unique for two hours."""

    def __init__(self, spark, tables, directory):
        self.tables, self.directory, self.inbox = tables, directory, directory / "inbox"
        self.store = DrainingStore(spark, tables.uri)
        self.store.create_topic("T", queues=2, unique_for="2h", now_ms=START_MS)

    def file(self, *rows):
        path = self.directory / f"{uuid.uuid4().hex}.jsonl"
        path.write_text("".join(json.dumps(each) + "\n" for each in rows))
        return str(path)

    def put(self, *rows, hours=0, **options):
        """Return the numbers of appended, repeated and rejected rows."""
        result = self.store.put_messages(self.file(*rows), now_ms=START_MS + int(hours * HOUR_MS), **options)
        return result.appended, result.duplicates, result.rejected

    def bodies(self, topic="T"):
        return [bytes(each.body).decode() for each in log_records(self.tables) if each.topic == topic]

    def end(self, state, key):
        offsets = [
            (each.physical_offset, state, "pg")
            for each in log_records(self.tables)
            if each.topic == HALF and read_properties(each.properties)["UNIQ_KEY"] == key
        ]
        requests = [dict(zip(("physical_offset", "state", "producer_group"), offsets[-1], strict=True))]
        return self.store.end_transactions(self.file(*requests), now_ms=START_MS)


@pytest.fixture
def billing(spark, new_store, tmp_path):
    return Billing(spark, new_store(**SETTINGS), tmp_path)


@pytest.fixture(params=["on the driver", "by joins"])
def either_way(request, monkeypatch):
    """Run a test with each way to decide a put's keys."""
    if request.param == "by joins":
        monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", 0)


def code_of(call, *arguments, **options):
    with pytest.raises(BadInput) as failure:
        call(*arguments, **options)
    return failure.value.code


def test_rerun_adds_only_the_new_keys(billing):
    assert billing.put(row("a"), row("b"), row("a")) == (2, 1, 0)
    assert billing.put(row("b"), row("c"), row("a", topic="other"), row("a", topic="other")) == (3, 1, 0)
    assert billing.bodies() == ["a", "b", "c"]


def test_window_and_retention_refuse_each_other(billing):
    store = billing.store
    assert code_of(store.change_settings, {"fileReservedTime": 1}) == "RETENTION_TOO_SHORT"
    store.change_settings({"fileReservedTime": 2})
    assert code_of(store.update_topic, "T", unique_for="3h") == "RETENTION_TOO_SHORT"
    assert code_of(store.create_topic, "U", unique_for="3h") == "RETENTION_TOO_SHORT"
    assert code_of(store.create_topic, "%DLQ%g", unique_for="1h") == "INVALID_TOPIC"


def test_command_sets_lists_and_removes_the_window(billing, commitlake):
    def topics(*arguments):
        run = commitlake("topics", "--store", billing.tables.uri, *arguments)
        assert run.exit_status == 0, run.stderr
        return run

    topics("update", "T", "--unique-for", "30d")
    topics("update", "T", "--queues", 3)
    assert "30d" in topics("list").stderr
    topics("update", "T", "--unique-for", "off")
    assert {each.unique_for_ms for each in billing.store.list_topics().configs} == {0}


@pytest.mark.slow
@pytest.mark.usefixtures("on_driver_and_executors")
@pytest.mark.parametrize("named", [0, 4, 100])
def test_index_gives_only_candidates(billing, monkeypatch, named):
    monkeypatch.setattr(holders, "LARGE_INDEX_ENTRIES", 0)
    monkeypatch.setattr(holders, "MAX_NAMED_HASHES", named)
    # "Aa" and "BB" have the same Java hash.
    first = [
        row("Aa"),
        row("x 1"),
        row("k", keys="word"),
        row("t", topic="other", delay_ms=5),
        row("no digit"),
    ]
    assert billing.put(*first, dispatch=True) == (5, 0, 0)
    assert billing.put(*map(row, ("BB", "x", "1", "y 1", "word", "t", "Aa", "x 1", "no digit"))) == (6, 3, 0)


@pytest.mark.slow
def test_repeats_are_found_in_every_scan_of_the_index(billing, monkeypatch):
    monkeypatch.setattr(direct_reads, "MAX_DIRECT_FILES", 2)
    for key in "abc":
        billing.put(row(key), dispatch=True)
    assert billing.put(*map(row, "abcd")) == (1, 3, 0)


@pytest.mark.slow
def test_other_body_or_missing_key_follows_on_bad(billing):
    billing.put(row("a"))
    rows = [row("a"), row("a", "changed"), {"topic": "T", "body": "keyless"}, row("b"), row("b", "changed")]
    with pytest.raises(put_input.InvalidRowsError) as failure:
        billing.put(rows[0], rows[1], rows[3])
    assert (len(failure.value.reasons), billing.bodies()) == (1, ["a"])
    assert billing.put(*rows, on_bad="quarantine") == (1, 1, 3)
    assert sorted(each.arrival for each in table_rows(billing.tables, "rejected_messages")) == [1, 2, 4]
    assert billing.bodies() == ["a", "b"]


DUE_MS = START_MS + HOUR_MS
RAW = {"unique_key": None, "sys_flag": 0}
# By key: the columns of the stored message and of a later one, and whether the later one is a repeat.
VARIANTS = {
    "same time and tag": (
        {"deliver_at_ms": DUE_MS, "tags": "a"},
        {"deliver_at_ms": DUE_MS, "tags": "a"},
        True,
    ),
    "same past time": ({"deliver_at_ms": START_MS - 1}, {"deliver_at_ms": START_MS - 1}, True),
    "same time of day": ({"deliver_at_time": "23:00:00"}, {"deliver_at_time": "23:00:00"}, True),
    "other delay": ({"delay_ms": HOUR_MS}, {"delay_ms": 2 * HOUR_MS}, True),
    "other level": ({"delay_level": 3}, {"delay_level": 4}, True),
    "empty tag": ({}, {"tags": ""}, True),
    "other keys": ({"keys": "a"}, {"keys": "b", "properties": {"p": "1"}}, True),
    "raw": (
        {"deliver_at_ms": DUE_MS, "tags": "a"},
        RAW | {"properties_raw": f"TIMER_DELIVER_MS\x01{DUE_MS}\x02UNIQ_KEY\x01raw\x02TAGS\x01a"},
        True,
    ),
    "other time": ({"deliver_at_ms": DUE_MS}, {"deliver_at_ms": DUE_MS + 1}, False),
    "time added": ({}, {"deliver_at_ms": DUE_MS}, False),
    "time removed": ({"deliver_at_ms": DUE_MS}, {}, False),
    "other time of day": ({"deliver_at_time": "23:00:00"}, {"deliver_at_time": "23:30:00"}, False),
    "other tag": ({"tags": "a"}, {"tags": "A"}, False),
    "tag as time": ({"tags": str(DUE_MS)}, {"deliver_at_ms": DUE_MS}, False),
    "raw tag": ({"tags": "a"}, RAW | {"properties_raw": "UNIQ_KEY\x01raw tag\x02TAGS\x01b\x02"}, False),
}


@pytest.mark.slow
def test_other_tag_or_absolute_due_time_is_invalid_before_and_after_delivery(billing):
    first, later = ([row(key) | case[at] for key, case in VARIANTS.items()] for at in (0, 1))
    invalid = [number for number, (_, _, is_repeat) in enumerate(VARIANTS.values()) if not is_repeat]
    expected = (0, len(later) - len(invalid), len(invalid))
    assert billing.put(*first) == (len(first), 0, 0)
    assert billing.put(*later, on_bad="quarantine", hours=0.5) == expected
    billing.store.deliver(now_ms=DUE_MS)
    assert billing.put(*later, on_bad="quarantine", hours=1.5) == expected
    assert sorted(each.arrival for each in table_rows(billing.tables, "rejected_messages")) == sorted(
        invalid * 2
    )


@pytest.mark.slow
def test_resend_may_have_a_relative_time_but_no_other_absolute_one(billing):
    producer = Producer(billing.inbox)
    for attempt in range(2):
        now_ms = START_MS + attempt * 1_000
        producer.send("T", "b", unique_key="relative", deliver_at="+1h", now_ms=now_ms)
        producer.send("T", "b", unique_key="absolute", deliver_at=now_ms + HOUR_MS, now_ms=now_ms)
    drained = billing.store.drain(billing.inbox, now_ms=now_ms)
    assert (drained.appended, drained.duplicates, drained.rejected) == (2, 1, 1)
    again = billing.store.send("T", "b", unique_key="relative", deliver_at="+1h", now_ms=now_ms)
    assert (again.duplicates, again.due_ms) == (1, DUE_MS)
    tagged = {"unique_key": "absolute", "deliver_at": DUE_MS, "tags": "a", "now_ms": now_ms}
    assert code_of(billing.store.send, "T", "b", **tagged) == "INVALID_ROWS"


@pytest.mark.slow
def test_window_applies_to_earlier_messages_and_ends(billing):
    billing.store.update_topic("T", unique_for="off")
    assert billing.put(row("a"), row("a"), dispatch=True) == (2, None, 0)
    billing.store.update_topic("T", unique_for="2h")
    assert billing.put(row("a"), row("b"), hours=1.9) == (1, 1, 0)
    assert billing.put(row("a", "new"), row("b"), hours=2) == (1, 1, 0)


@pytest.mark.slow
def test_waiting_message_holds_its_key_through_retention(billing):
    rows = [row("timed", delay_ms=10 * HOUR_MS), row("level", delay_level=18), row("plain")]
    billing.put(*rows, *[{"topic": "filler", "body": "x" * 2_500}] * 2, dispatch=True)
    assert apply_retention(billing.tables.uri, START_MS + 5 * HOUR_MS, 2).rolled == 2
    assert billing.put(*rows, hours=5) == (1, 2, 0)
    billing.store.deliver(now_ms=START_MS + 10 * HOUR_MS)
    assert billing.put(rows[0], hours=11) == (0, 1, 0)
    assert billing.put(rows[0], hours=12) == (1, 0, 0)


@pytest.mark.slow
def test_maintain_keeps_the_window_until_it_is_shortened(billing, spark):
    billing.put(row("a"), *[{"topic": "filler", "body": "x" * 2_500}] * 2, dispatch=True)
    # A slave's own setting can be older than the topic.
    short = {**SETTINGS, "fileReservedTime": "1", "topicReservedTime": "T:1", "topicExpiryEnable": "true"}
    commit(billing.tables, lambda at: Plan((at.replace(STORE_SETTINGS, sorted(short.items())),)))
    store, now_ms = Store(spark, billing.tables.uri), START_MS + HOUR_MS * 3 // 2
    kept = store.maintain(force=True, dry_run=True, now_ms=now_ms)
    assert (kept.segments_expired, kept.messages_expired) == (0, None)
    assert store.maintain(retention_hours=1, dry_run=True, now_ms=now_ms).segments_expired == 0
    store.update_topic("T", unique_for="1h")
    assert store.maintain(retention_hours=1, dry_run=True, now_ms=now_ms).segments_expired == 1


@pytest.mark.slow
def test_rerun_revives_no_cancelled_message(billing):
    rows = [row(key, delay_ms=HOUR_MS) for key in "abc"]
    billing.put(*rows, dispatch=True)
    assert billing.store.cancel("T", ["a", "b", "c"], now_ms=START_MS).cancelled == 3
    assert billing.put(*rows) == (0, 3, 0)
    assert billing.put(row("c", "changed", delay_ms=HOUR_MS)) == (1, 0, 0)
    assert billing.put({"topic": "T", "cancel_unique_key": "a"}, row("a", "corrected", delay_ms=HOUR_MS)) == (
        1,
        0,
        0,
    )
    assert billing.store.send("T", "b", unique_key="b", delay="1h", now_ms=START_MS).appended == 1
    assert billing.put(*rows) == (0, 3, 0)
    billing.store.deliver(now_ms=START_MS + 2 * HOUR_MS)
    assert billing.bodies() == ["corrected", "b"]


@pytest.mark.slow
def test_repeated_send_reports_the_stored_message(billing):
    first, again = (billing.store.send("T", "a", unique_key="a", now_ms=START_MS) for _ in range(2))
    assert (first.appended, first.duplicates, again.appended, again.duplicates) == (1, 0, 0, 1)
    assert again.message_id == first.message_id
    assert code_of(billing.store.send, "T", "changed", unique_key="a", now_ms=START_MS) == "INVALID_ROWS"


@pytest.mark.slow
def test_inbox_stores_a_resend_once_and_continues(billing):
    producer, timed = Producer(billing.inbox), {"delay": "1h", "now_ms": START_MS}
    producer.send("T", "stored", unique_key="stored", **timed)
    billing.store.drain(billing.inbox, now_ms=START_MS)
    for key, body in (("a", "a"), ("a", "a"), ("a", "changed"), (None, "keyless")):
        producer.send("T", body, unique_key=key, now_ms=START_MS)
    for key in ("stored", "new"):
        producer.send("T", key, unique_key=key, **timed)
        producer.cancel("T", key, now_ms=START_MS)
        producer.send("T", key, unique_key=key, **timed)
    result = billing.store.drain(billing.inbox, now_ms=START_MS)
    assert (result.duplicates, result.rejected) == (2, 1)
    billing.store.deliver(now_ms=START_MS + 2 * HOUR_MS)
    assert billing.bodies() == ["a", "keyless", "stored", "new"]


@pytest.mark.slow
def test_repeat_is_kept_until_its_original_is_replicated(spark, new_store, tmp_path):
    billing = Billing(spark, new_store(brokerRole="SYNC_MASTER", **SETTINGS), tmp_path)
    slave = Store(spark, tmp_path / "slave")
    slave.replicate(master=billing.tables.uri, now_ms=START_MS)
    billing.put(row("a"))
    Producer(billing.inbox).send("T", "a", unique_key="a", now_ms=START_MS)
    assert billing.store.drain(billing.inbox, now_ms=START_MS).duplicates == 1
    kept = list_kept(billing.inbox)
    assert billing.store.drain(billing.inbox, now_ms=START_MS).duplicates is None
    assert (len(kept), list_kept(billing.inbox)) == (1, kept)
    slave.replicate(now_ms=START_MS)
    slave.promote(now_ms=START_MS)
    result = slave.put_messages(billing.file(row("a")), now_ms=START_MS)
    assert (result.appended, result.duplicates) == (0, 1)


@pytest.mark.slow
def test_half_message_never_displaces_a_committed_one(billing):
    assert billing.put(half("a"), half("a"), half("b"), half("c")) == (3, 1, 0)
    assert billing.put(half("a"), row("a", "committed"), dispatch=True) == (1, 1, 0)
    ended = billing.end("COMMIT", "a")
    assert (ended.committed, ended.duplicates) == (1, 1)
    assert billing.end("COMMIT", "a").refused == 0
    billing.end("ROLLBACK", "b")
    assert billing.end("COMMIT", "c").duplicates is None
    assert billing.put(half("b"), half("c"), local_transaction=lambda _: TransactionState.COMMIT) == (1, 1, 0)
    assert billing.bodies() == ["committed", "c", "b"]
    assert billing.store.half_messages.isEmpty()


@pytest.mark.slow
def test_compression_does_not_change_the_body(billing):
    packed = {"topic": "T", "unique_key": "b", "sys_flag": 1}
    packed["body_base64"] = base64.b64encode(zlib.compress(b"b" * 50)).decode()
    packed["tags"] = "t"
    billing.put(row("a", "a" * 50), compress_over=10, compression="zstd")
    assert billing.put(row("a", "a" * 50), row("b", "b" * 50, tags="t"), packed) == (1, 2, 0)


@pytest.mark.slow
def test_repeat_leaves_the_rest_of_its_batch_and_a_sorted_input(billing):
    billing.put(row("b"))
    assert billing.put(*(row(key, batch="one", queue_id=1) for key in "abc")) == (2, 1, 0)
    assert billing.put(
        row("d", "later", arrival=3), row("a", arrival=2), row("d", arrival=1), on_bad="quarantine"
    ) == (1, 1, 1)
    assert billing.bodies() == ["b", "a", "c", "d"]


@pytest.mark.slow
@pytest.mark.parametrize(("batch_id", "key_bytes"), [(None, 1_000), ("night", 1_000), ("night", 0)])
def test_resumed_put_leaves_out_the_same_rows(billing, crash_after, monkeypatch, batch_id, key_bytes):
    monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", key_bytes)
    billing.put(row("old"))
    files = [billing.file(row("old"), row("a")), billing.file(row("a"), row("b"))]
    directory = billing.directory / "night"
    directory.mkdir()
    for number, file in enumerate(files):
        (billing.directory / file).rename(directory / f"{number}.jsonl")
    with crash_after(1):
        billing.store.put_messages(str(directory), batch_id=batch_id, now_ms=START_MS)
    result = billing.store.put_messages(str(directory), batch_id=batch_id, now_ms=START_MS + 3 * HOUR_MS)
    assert (result.appended, result.already, result.duplicates) == (1, 1, 2)
    assert billing.bodies() == ["old", "a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("rival", ["keys", "window"])
def test_append_notices_what_happened_since_its_lookup(billing, monkeypatch, rival):
    path, commit_append = billing.file(row("a"), row("b")), put_input.commit_append
    if rival == "window":
        billing.store.update_topic("T", unique_for="off")
        billing.put(row("a"), row("b"))

    def after_a_rival(context, planner):
        monkeypatch.setattr(put_input, "commit_append", commit_append)
        if rival == "window":
            billing.store.update_topic("T", unique_for="2h")
        else:
            billing.put(row("a"), row("b"))
        return commit_append(context, planner)

    monkeypatch.setattr(put_input, "commit_append", after_a_rival)
    result = billing.store.put_messages(path, now_ms=START_MS)
    assert (result.appended, result.already, result.duplicates) == (0, 0, 2)
    # The journal has the file as complete, although its batch has no append.
    assert billing.store.put_messages(path, now_ms=START_MS + 3 * HOUR_MS).already == 2
    assert billing.bodies() == ["a", "b"]


@pytest.mark.slow
@pytest.mark.usefixtures("either_way", "crash_after")
def test_later_append_notices_a_key_that_was_stored_before_an_earlier_one(billing, monkeypatch):
    files, commit_append, appends = [billing.file(row(key)) for key in "abc"], put_input.commit_append, []

    def with_a_rival(context, planner):
        appends.append(planner)
        if len(appends) == 2:
            billing.store.send("T", "c", unique_key="c", now_ms=START_MS)
        return commit_append(context, planner)

    monkeypatch.setattr(put_input, "commit_append", with_a_rival)
    result = billing.store.put_messages(files, now_ms=START_MS)
    assert (result.appended, result.duplicates) == (2, 1)
    assert billing.bodies() == ["a", "c", "b"]


@pytest.mark.slow
def test_joins_decide_as_the_driver_does(spark, new_store, tmp_path, monkeypatch):
    monkeypatch.setattr(holders, "LARGE_INDEX_ENTRIES", 0)
    billing, hour = Billing(spark, new_store(**SETTINGS), tmp_path), {"delay_ms": HOUR_MS}
    billing.put(row("expired"), hours=-2)
    waiting = [row(key, **hour) for key in ("waits", "cancelled", "corrected", "replaced")]
    others = [row("Aa", keys=" ".join(["x", *map(str, range(80))])), row("x 1"), row("packed", "p" * 50)]
    halves = [half("open"), half("rolled back")]
    billing.put(*waiting, *others, *halves, row("delivered", delay_ms=1), row("level", delay_level=18))
    billing.end("ROLLBACK", "rolled back")
    billing.store.cancel("T", ["cancelled", "corrected"], now_ms=START_MS)
    billing.store.deliver(now_ms=START_MS + 1_000)
    billing.store.dispatch(now_ms=START_MS + 1_000)
    billing.put(row("undispatched"), hours=0.1)
    packed = {"body": None, "body_base64": base64.b64encode(zlib.compress(b"p" * 50)).decode(), "sys_flag": 1}
    accepted = [
        *(row(key) for key in ("expired", "BB", "x", "open", "new")),
        half("rolled back"),
        row("corrected", "other", **hour),
        {"topic": "T", "cancel_unique_key": "replaced"},
        row("replaced", "other", **hour),
        row("in a bad batch"),
    ]
    repeats = [
        *(row(key) for key in ("Aa", "x 1", "delivered", "level", "undispatched", "new")),
        *waiting[:2],
        half("open"),
        row("packed") | packed,
    ]
    bad_batch = [row("in a bad batch", batch="b", queue_id=0), row("too", batch="b", queue_id=1)]
    path = billing.file(*bad_batch, *accepted, *repeats, row("new", "other"), row("waits", "other", **hour))

    def put_into_a_copy(name):
        store = Store(spark, shutil.copytree(billing.tables.uri, tmp_path / name))
        result = store.put_messages(
            path, batch_id="night", on_bad="quarantine", now_ms=START_MS + HOUR_MS // 2
        )
        assert (result.appended, result.duplicates, result.rejected) == (len(accepted) - 1, len(repeats), 4)
        assert not list((tmp_path / name / "_staging").glob("*"))
        own = [each for each in log_records(store) if each.append_id.startswith("night")]
        return own, sorted((each.arrival, each.reason) for each in table_rows(store, "rejected_messages"))

    on_driver = put_into_a_copy("driver")
    monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", 0)
    assert put_into_a_copy("joins") == on_driver


@pytest.mark.slow
def test_dataframe_and_rewritten_directory_add_only_new_keys(billing, spark):
    def invoices(count):
        return spark.range(count).selectExpr("'T' AS topic", "string(id) AS unique_key", "string(id) AS body")

    directory = str(billing.directory / "invoices")
    for count, expected in ((4, (4, 0)), (5, (1, 4))):
        invoices(count).write.mode("overwrite").parquet(directory)
        result = billing.store.put_messages(directory, now_ms=START_MS)
        assert (result.appended, result.duplicates) == expected
    result = billing.store.put_messages(invoices(7), batch_id="night", now_ms=START_MS)
    assert (result.appended, result.duplicates) == (2, 5)


@pytest.mark.slow
def test_other_topics_run_no_further_job(billing, spark):
    def jobs_of_a_transaction():
        before = spark.sparkContext._jsc.sc().dagScheduler().nextJobId()
        rows = [half(uuid.uuid4().hex) | {"topic": "other"}, row("a", topic="other")]
        assert billing.put(*rows, local_transaction=lambda _: TransactionState.COMMIT) == (2, None, 0)
        return spark.sparkContext._jsc.sc().dagScheduler().nextJobId() - before

    jobs_of_a_transaction()
    beside_a_unique_topic = jobs_of_a_transaction()
    billing.store.update_topic("T", unique_for="off")
    assert 0 < beside_a_unique_topic <= jobs_of_a_transaction()


def test_resend_with_raw_properties_is_stored_once(billing):
    """The gateway writes a RocketMQ producer's properties as they arrive."""
    sent = {"topic": "T", "body": "a", "properties_raw": "UNIQ_KEY\x017F01\x02", "sys_flag": 0}
    billing.inbox.mkdir()
    lines = [json.dumps(sent | {"born_timestamp": START_MS + attempt}) + "\n" for attempt in range(2)]
    (billing.inbox / "resend.jsonl").write_text("".join(lines))
    result = billing.store.drain(billing.inbox, now_ms=START_MS)
    assert (result.appended, result.duplicates) == (1, 1)


@pytest.mark.slow
def test_resend_to_the_gateway_is_stored_once(billing):
    with serving(billing.inbox) as served:
        client = served.connect()
        for key in "aab":
            client.send(key.encode(), properties={"UNIQ_KEY": key})
        first = billing.store.drain(billing.inbox)
        client.send(b"b", properties={"UNIQ_KEY": "b"})
    second = billing.store.drain(billing.inbox)
    assert [(each.appended, each.duplicates) for each in (first, second)] == [(2, 1), (0, 1)]
    assert billing.bodies() == ["a", "b"]


@pytest.mark.slow
def test_stream_adds_only_new_keys_however_many(billing, spark, monkeypatch):
    monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", 1)
    landing = billing.directory / "landing"
    landing.mkdir()
    for keys in ("ab", "ba", "bc"):
        (landing / f"{keys}.json").write_text("".join(json.dumps(row(key)) + "\n" for key in keys))
    reader = spark.readStream.schema("topic string, unique_key string, body string")
    writer = reader.option("maxFilesPerTrigger", 1).json(str(landing)).writeStream
    writer.foreachBatch(billing.store.sink()).option(
        "checkpointLocation", str(billing.directory / "checkpoint")
    )
    writer.trigger(availableNow=True).start().awaitTermination()
    assert sorted(billing.bodies()) == ["a", "b", "c"]


@pytest.mark.slow
def test_backup_keeps_the_window_and_the_keys(billing, spark):
    billing.put(row("a"))
    billing.store.backup(str(billing.directory / "backup"), now_ms=START_MS)
    restored = Store(spark, billing.directory / "backup")
    result = restored.put_messages(billing.file(row("a"), row("b")), now_ms=START_MS)
    assert (result.appended, result.duplicates) == (1, 1)


@pytest.mark.slow
def test_export_reports_the_lost_window_and_imported_messages_hold_their_keys(
    billing, spark, caplog, monkeypatch
):
    rows = [row("plain"), row("timed", delay_ms=HOUR_MS), half("open")]
    billing.put(*rows, half("driver"), half("joins"))
    for key in ("driver", "joins"):
        billing.end("ROLLBACK", key)
    billing.store.dispatch(now_ms=START_MS)
    billing.store.export_store(str(billing.directory / "broker"), now_ms=START_MS)
    assert "commitlake topics update T --unique-for 2h" in caplog.text
    imported = Store(spark, billing.directory / "imported")
    imported.import_store(str(billing.directory / "broker"), now_ms=START_MS)
    assert {each.unique_for_ms for each in imported.list_topics().configs} == {0}
    imported.update_topic("T", unique_for="2h", now_ms=START_MS)
    for key, key_bytes in (("driver", 1_000), ("joins", 0)):
        monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", key_bytes)
        result = imported.put_messages(billing.file(*rows, row(f"new {key}"), half(key)), now_ms=START_MS)
        assert (result.appended, result.duplicates) == (2, 3)


@pytest.mark.slow
def test_file_over_its_share_of_the_keys_is_counted_again(billing, monkeypatch):
    monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", 15_000)
    monkeypatch.setattr(accepted_input, "SMALL_INPUT_BYTES", 0)
    monkeypatch.delattr(Scratch, "kept")
    rows = [row(str(number)) for number in range(100)]
    result = billing.store.put_messages([billing.file(*rows), billing.file(rows[0])], now_ms=START_MS)
    assert (result.appended, result.duplicates) == (100, 1)


@pytest.mark.slow
def test_inbox_keeps_its_keys_on_the_driver(billing, monkeypatch):
    monkeypatch.setattr(counted_input, "MAX_KEY_BYTES", 1)
    monkeypatch.delattr(Scratch, "kept")
    for key in "aab":
        Producer(billing.inbox).send("T", key, unique_key=key, now_ms=START_MS)
    result = billing.store.drain(billing.inbox, now_ms=START_MS)
    assert (result.appended, result.duplicates) == (2, 1)


@pytest.mark.slow
def test_put_of_repeats_is_acknowledged_only_with_its_originals(spark, new_store, tmp_path):
    billing = Billing(spark, new_store(brokerRole="SYNC_MASTER", **SETTINGS), tmp_path)
    slave = Store(spark, tmp_path / "slave")
    slave.replicate(master=billing.tables.uri, now_ms=START_MS)
    billing.put(row("a"), wait_for_replicas_ms=0)
    path = billing.file(row("a"), row("a"))

    def status():
        return billing.store.put_messages(path, wait_for_replicas_ms=0, now_ms=START_MS).send_status

    assert [status(), status()] == ["FLUSH_SLAVE_TIMEOUT"] * 2
    slave.replicate(now_ms=START_MS)
    assert status() == "SEND_OK"


@pytest.mark.slow
def test_new_master_stores_a_kept_repeat_only_if_it_lacks_the_original(spark, new_store, tmp_path):
    billing = Billing(spark, new_store(brokerRole="SYNC_MASTER", **SETTINGS), tmp_path)
    billing.put(row("copied"))
    slave = DrainingStore(spark, tmp_path / "slave")
    slave.replicate(master=billing.tables.uri, now_ms=START_MS)
    billing.put(row("lost"))
    for key in ("copied", "lost"):
        Producer(billing.inbox).send("T", key, unique_key=key, now_ms=START_MS)
        assert billing.store.drain(billing.inbox, now_ms=START_MS).duplicates == 1
    shutil.rmtree(billing.tables.uri)
    slave.promote(accept_loss=True, now_ms=START_MS)
    result = slave.drain(billing.inbox, now_ms=START_MS)
    assert (result.appended, result.duplicates or 0) == (1, 0)  # the repeat of "copied" is not replayed
    assert [bytes(each.body) for each in log_records(slave)] == [b"copied", b"lost"]


@pytest.mark.slow
def test_kept_repeat_revives_no_cancelled_message_after_a_failover(spark, new_store, tmp_path):
    billing = Billing(spark, new_store(brokerRole="SYNC_MASTER", **SETTINGS), tmp_path)
    billing.put(row("a", delay_ms=HOUR_MS))
    Producer(billing.inbox).send("T", "a", unique_key="a", delay="1h", now_ms=START_MS)
    assert billing.store.drain(billing.inbox, now_ms=START_MS).duplicates == 1
    assert billing.store.cancel("T", "a", now_ms=START_MS).cancelled == 1
    slave = DrainingStore(spark, tmp_path / "slave")
    slave.replicate(master=billing.tables.uri, now_ms=START_MS)
    shutil.rmtree(billing.tables.uri)
    slave.promote(accept_loss=True, now_ms=START_MS)
    assert len(list_kept(billing.inbox)) == 1
    assert slave.drain(billing.inbox, now_ms=START_MS).appended == 0


@pytest.mark.slow
def test_other_record_at_the_originals_offset_does_not_drop_a_kept_repeat(spark, new_store, tmp_path):
    billing = Billing(spark, new_store(brokerRole="SYNC_MASTER", **SETTINGS), tmp_path)
    billing.put(row("copied"))
    slave = DrainingStore(spark, tmp_path / "slave")
    slave.replicate(master=billing.tables.uri, now_ms=START_MS)
    billing.put(row("lost"), wait_for_replicas_ms=0)
    Producer(billing.inbox).send("T", "lost", unique_key="lost", now_ms=START_MS)
    assert billing.store.drain(billing.inbox, now_ms=START_MS).duplicates == 1
    shutil.rmtree(billing.tables.uri)
    slave.promote(accept_loss=True, now_ms=START_MS)
    slave.put_messages(billing.file(row("rival")), now_ms=START_MS)
    slave.drain(billing.inbox, now_ms=START_MS)
    assert [bytes(each.body) for each in log_records(slave)] == [b"copied", b"rival", b"lost"]


@pytest.mark.slow
def test_retry_and_redrive_are_not_repeats(billing):
    store = billing.store
    billing.put(row("retried"), row("dead"), dispatch=True)
    retried, dead = (each.physical_offset for each in log_records(billing.tables))
    requests = billing.file({"physical_offset": retried}, {"physical_offset": dead, "delay_level": -1})
    store.send_back(requests, group="g", now_ms=START_MS)
    store.redrive("topic = '%DLQ%g'", all_groups=True, now_ms=START_MS)
    store.deliver(now_ms=START_MS + HOUR_MS)
    assert (billing.bodies(), billing.bodies("%RETRY%g")) == (["retried", "dead", "dead"], ["retried"])
