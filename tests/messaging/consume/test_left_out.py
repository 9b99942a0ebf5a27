"""Cancelled, too old and replaced messages, in Spark tasks, in the group's own processes and for DataFrame listeners."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from commitlake import BadInput, Store
from commitlake.pipelines.messaging.consume.skipping import clearance
from commitlake.pipelines.messaging.consume.skipping.newer import key_hash
from commitlake.pipelines.storage.store import log_offsets
from tests.harness import START_MS
from tests.messaging.consume import test_flow_control
from tests.storage.log.test_cancelled import cancel_records
from tests.stored import log_records, table_rows

pytestmark = pytest.mark.slow

MORE_LISTENERS = """
import time
from pyspark.sql import DataFrame

def slowly(message):
    status = listen(message)
    while (HERE / f"fail-{{message.body.decode().upper()}}").exists():
        time.sleep(0.02)
    return status

def as_table(messages: DataFrame):
    with open(HERE / "calls", "a") as calls:
        calls.writelines(f"{{row.body_text}}/0\\n" for row in messages.collect())
    return messages.selectExpr("physical_offset", "'CONSUME_SUCCESS' AS status")
"""
HOUR_MS = 3_600_000
DELIVERIES = pytest.mark.parametrize("delivery", ["tasks", "processes"])


class Group(test_flow_control.Group):
    def send(self, now_ms, **columns_by_body):
        rows = [
            {
                "topic": "T",
                "queue_id": 0,
                "body": body,
                "unique_key": body,
                "keys": "",
                "tags": "wanted",
                **columns,
            }
            for body, columns in columns_by_body.items()
        ]
        self.store.run_cycle(self.store.spark.createDataFrame(rows), now_ms=now_ms, maintain=False)

    def tick(self, now_ms):
        self.store.run_cycle(now_ms=now_ms, maintain=False)

    def cancel(self, now_ms, **groups_by_body):
        offsets = {bytes(row.body).decode(): row.physical_offset for row in reversed(log_records(self.store))}
        cancel_records(
            self.store, now_ms, *((offsets[body], group) for body, group in groups_by_body.items())
        )

    def called(self):
        return "".join(sorted(call[0] for call in self.calls()))

    def await_calls(self, expected):
        deadline, file = time.monotonic() + 60, self.directory / "calls"
        while not file.exists() or len(file.read_text().split()) < len(expected):
            assert time.monotonic() < deadline
            time.sleep(0.02)
        assert self.called() == expected

    def skips(self):
        bodies = {row.physical_offset: bytes(row.body).decode() for row in log_records(self.store)}
        return sorted((bodies[row.source_offset], row.reason) for row in table_rows(self.store, "skips"))


@pytest.fixture
def group(spark, new_store, tmp_path, monkeypatch):
    monkeypatch.setattr(test_flow_control, "LISTENERS", test_flow_control.LISTENERS + MORE_LISTENERS)
    group = Group(Store(spark, new_store().uri), tmp_path, monkeypatch)
    yield group
    group.set()
    group.stop_all()


@pytest.mark.parametrize(
    ("delivery", "listener"), [("tasks", "listen"), ("processes", "listen"), ("tasks", "as_table")]
)
def test_cancelled_messages_are_left_out(group, delivery, listener):
    group.put("abc", "de")
    group.cancel(START_MS, a="g", c=None, d="other")
    result = group.run(START_MS, delivery, listener)
    assert group.called() == "bde"
    assert (result.consumed, result.cancelled, result.skipped, result.filtered) == (3, 2, 0, 0)
    assert group.skips() == [("a", "cancelled"), ("c", "cancelled")]


def test_skipped_messages_do_not_count_towards_a_limit(group):
    group.put("abcdef")
    group.cancel(START_MS, a=None, b=None, c=None, e=None)
    assert (group.run(START_MS, max_messages=1).cancelled, group.called()) == (4, "d")
    assert (group.run(START_MS).cancelled, group.called()) == (0, "f")
    assert len(group.skips()) == 4


def test_single_cycle_obeys_a_cancellation_and_still_reaches_its_limit(group):
    (file := group.directory / "consumers.toml").write_text(
        f'[groups.g]\ntopic = "T"\nlistener = "{group.module}:slowly"\nmax_messages = 3'
    )
    group.put("abcde")
    group.set(fail="A")

    def cancel_during_the_first_call():
        try:
            group.await_calls("a")
            group.cancel(START_MS, b=None)
            time.sleep(5)
        finally:
            group.set()

    with ThreadPoolExecutor(1) as thread:
        cancelling = thread.submit(cancel_during_the_first_call)
        result = group.store.run_cycle(consumers=str(file), maintain=False, now_ms=START_MS).consumers["g"]
        cancelling.result()
    assert (result.consumed, result.cancelled, group.called()) == (3, 1, "cd")


def test_running_consumer_drops_a_cancelled_message_from_its_buffer(group):
    group.put("abc")
    group.set(fail="A")
    instance = group.start(f"{group.module}:slowly", now_ms=START_MS)
    instance.poll(interval=0.1)
    group.await_calls("a")
    group.cancel(START_MS, a=None, b=None)
    with pytest.MonkeyPatch.context() as patch:
        # After another process's append, the end offsets need a Spark job, which may have to wait for a slot.
        patch.setattr(log_offsets, "_cached_log_offsets", None)
        instance.consumer.drop_outdated(group.store.snapshot())
    group.set()
    instance.poll()
    assert group.called() == "c"
    # New messages come from the tail of the log.
    for bodies in ("d", "ef"):
        group.put(bodies)
        group.cancel(START_MS, **{bodies[0]: "g"})
        instance.poll()
    instance.stop()
    assert group.called() == "f"
    states = group.store.message_states.orderBy("physical_offset").collect()
    assert [row.state for row in states] == [
        "consumed",
        "cancelled",
        "consumed",
        "cancelled",
        "cancelled",
        "consumed",
    ]


@DELIVERIES
def test_age_counts_from_the_first_due_time_through_retries(group, delivery):
    group.send(START_MS, a={"delay_ms": 0}, b={"delay_ms": HOUR_MS}, c={"delay_ms": 2 * HOUR_MS})
    group.set(fail="c")
    options = {"max_age": "1h", "retry_delays": "40m"}
    for minutes, called, skipped in [(130, "c", 2), (175, "c", 0), (220, "", 1)]:
        group.tick(now_ms := START_MS + minutes * 60_000)
        assert (group.run(now_ms, delivery, **options).skipped, group.called()) == (skipped, called)
    assert group.skips() == [(body, "too_old") for body in "abc"]


def test_skips_of_a_deleted_group_do_not_bind_its_new_subscription(group):
    group.put("ab", "c")
    now_ms = START_MS + 2 * HOUR_MS
    assert group.run(now_ms, max_age="1h").skipped == 3
    group.store.unsubscribe(group="g", topic="T", now_ms=now_ms)
    group.store.delete_group("g")
    assert (group.run(now_ms).consumed, group.called()) == (3, "abc")


def test_skips_of_an_ended_subscription_do_not_prevent_a_cancellation(group):
    group.put("ab")
    now_ms = START_MS + 2 * HOUR_MS
    assert group.run(now_ms, max_age="1h").skipped == 2
    group.store.unsubscribe(group="g", topic="T", now_ms=now_ms)
    group.store.subscribe(group="g", topic="T", now_ms=now_ms)
    group.store.cancel(where="physical_offset = 0", group="g", now_ms=now_ms)
    assert (group.run(now_ms).cancelled, group.called()) == (1, "b")


def test_buffered_message_gets_too_old(group, monkeypatch):
    monkeypatch.setattr(clearance, "MIN_SECONDS", 0)
    group.put("ab")
    group.set(fail="A")
    instance = group.start(f"{group.module}:slowly", now_ms=START_MS, max_age="1h")
    instance.poll(interval=0.1)
    group.await_calls("a")
    instance.run.fixed_now_ms = START_MS + HOUR_MS
    instance.consumer.drop_outdated(group.store.snapshot())
    group.set()
    result = instance.poll().followed_by(instance.stop())
    assert (result.consumed, result.skipped, group.called()) == (1, 1, "")


def test_skip_is_final_until_a_reset(group):
    later_ms = START_MS + HOUR_MS
    group.put("a")
    instance = group.start(f"{group.module}:listen", now_ms=later_ms, max_age="1h")
    instance.poll(interval=0.1)
    group.put("b")
    assert instance.poll(interval=0.1).skipped == 1
    instance.kill()
    reset = {"group": "g", "topic": "T", "to_offset": 0, "now_ms": later_ms}
    assert group.store.reset_offsets(**reset, dry_run=True).too_old == 2

    assert (group.run(later_ms).skipped, group.called()) == (0, "")
    assert group.store.reset_offsets(**reset).too_old is None
    assert (group.run(later_ms).consumed, group.called()) == (2, "ab")
    assert [row.state for row in group.store.message_states.collect()] == ["consumed"] * 2


def test_replay_leaves_the_states_of_consumed_messages(group):
    group.put("a")
    group.run(START_MS)
    result = group.run(START_MS + HOUR_MS, read_from="memory", max_age="1h")
    assert (result.skipped, group.called(), group.skips()) == (1, "a", [])


def test_reset_of_an_offsets_file_ends_a_skip(group):
    file, later_ms = str(group.directory / "offsets.json"), START_MS + HOUR_MS
    client = {"model": "broadcasting", "client_id": "one", "offsets_file": file}
    group.put("a")
    assert group.run(later_ms, max_age="1h", **client).skipped == 1
    group.store.reset_offsets(group="g", topic="T", to_offset=0, offsets_file=file, now_ms=later_ms)
    assert (group.run(later_ms, **client).consumed, group.called()) == (1, "a")


@DELIVERIES
def test_only_the_newest_of_a_set_of_keys_is_called(group, delivery):
    options = {"newest_only": True, "filter": "wanted", "retry_delays": "1s"}
    group.send(
        START_MS,
        a={"keys": "x y"},
        b={"keys": "y x", "queue_id": 1},
        c={"keys": "x"},
        d={},
        e={},
        f={"keys": "filtered"},
        g={"keys": "filtered", "tags": "other"},
        h={"keys": "cancelled"},
        i={"keys": "cancelled"},
    )
    group.cancel(START_MS, i=None)
    group.set(fail="bc")
    group.run(START_MS, delivery, **options)
    assert group.called() == "bcdefh"
    # The message that was sent first falls due last.
    group.send(START_MS + 1, j={"keys": "x", "delay_ms": 5_000}, k={"keys": "x", "delay_ms": 0})
    group.tick(START_MS + 10_000)
    group.set()
    group.run(START_MS + 10_000, delivery, **options)
    assert group.called() == "bj"
    assert group.skips() == [("a", "replaced"), ("c", "replaced"), ("i", "cancelled"), ("k", "replaced")]


def test_calls_for_the_same_keys_do_not_overlap(group):
    group.send(START_MS, a={"keys": "x"})
    group.set(fail="A")
    options = {"now_ms": START_MS, "newest_only": True, "consume_threads": 4}
    instance = group.start(f"{group.module}:slowly", **options)
    instance.poll(interval=0.1)
    group.await_calls("a")
    group.send(START_MS, b={"keys": "y", "queue_id": 1}, c={"keys": "x", "queue_id": 1})
    for _ in range(2):
        instance.poll(interval=0.1)
    group.await_calls("b")
    group.send(START_MS, d={"keys": "x"})
    for _ in range(2):
        instance.poll(interval=0.1)
    assert group.called() == ""
    group.set()
    instance.poll()
    assert (group.called(), group.skips()) == ("d", [("c", "replaced")])


def test_message_that_is_replaced_during_a_hold_is_not_called(group, monkeypatch):
    monkeypatch.setattr(clearance, "RECHECK_SECONDS", 0)
    monkeypatch.setattr(clearance, "RECHECK_FACTOR", 0)
    group.send(START_MS, a={}, b={"keys": "x", "queue_id": 1})
    group.set(busy="a")
    instance = group.start(f"{group.module}:listen", now_ms=START_MS, newest_only=True)
    assert (instance.poll().held_until_ms, group.called()) == (test_flow_control.LATER_MS, "a")
    group.send(START_MS, c={"keys": "x", "queue_id": 1})
    group.set()
    instance.run.fixed_now_ms = test_flow_control.LATER_MS
    instance.poll()
    assert (group.called(), group.skips()) == ("ac", [("b", "replaced")])


def test_same_keys_in_two_topics_have_different_hashes(spark):
    rows = spark.createDataFrame([("KEYS\x01x\x02",), ("",)], "properties string")
    keyed, keyless = rows.select(key_hash("properties", "T"), key_hash("properties", "U")).collect()
    assert keyed[0] != keyed[1]
    assert tuple(keyless) == (None, None)


def test_second_consumer_takes_no_queue_while_the_first_has_one(group):
    group.put("a")
    first = group.start(f"{group.module}:listen", now_ms=START_MS, newest_only=True)
    first.poll()
    group.store.update_topic("T", queues=3)
    group.put("", "", "b")
    assert (group.run(START_MS, newest_only=True).queues_left, group.called()) == (1, "a")
    assert first.poll().consumed == 1


def test_failed_broadcast_is_dropped(group):
    group.put("ab")
    group.set(fail="a")
    assert group.run(START_MS, model="broadcasting", client_id="one").dropped == 1
    assert [row.state for row in group.store.message_states.orderBy("physical_offset").collect()] == [
        "dropped",
        "consumed",
    ]


def test_failed_broadcast_is_recorded_whatever_the_generation_of_clustering_mode(group):
    group.put("a")
    group.set(fail="a")
    group.store.create_group("g")
    group.store.reset_offsets(group="g", topic="T", to_offset=0, now_ms=START_MS)
    assert group.run(START_MS, model="broadcasting", client_id="one").dropped == 1
    assert [row.outcome for row in table_rows(group.store, "failures")] == ["dropped"]


def test_invalid_options(group):
    for options, code in [
        ({"max_age": "60"}, "INVALID_DURATION"),
        ({"max_age": "0s"}, "INVALID_OPTION"),
        ({"newest_only": True, "clients": "a,b"}, "CONFLICTING_OPTIONS"),
    ]:
        with pytest.raises(BadInput) as refusal:
            group.run(START_MS, **options)
        assert refusal.value.code == code
