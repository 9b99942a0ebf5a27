"""Consumer groups: delivery, retries and offsets."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pyspark.sql import Row

from commitlake.pipelines.messaging.consume import run as consumer_run
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.listeners.batch_job import BatchJob
from commitlake.pipelines.messaging.consume.tasks import task_reader
from commitlake.schemas import CONSUMER_OFFSETS
from tests.harness import SCHEDULE, START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.stored import table_rows


@pytest.fixture
def listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Listeners:
    return Listeners(tmp_path, monkeypatch)


def fill(store: StoreHarness, *bodies: str, topic: str = "T", now: int = START_MS) -> None:
    store.fill(now, *[{"topic": topic, "queue_id": n % 2, "body": body} for n, body in enumerate(bodies)])


def consume(
    store: StoreHarness, now: int, listener: str, *more: Any, group: str = "g", **expected: int
) -> dict[str, Any]:
    run = store.job("consume", now, "--group", group, "--topic", "T", "--listener", listener, *more)
    counts = {name: count for name, count in run.result.items() if name in COUNTED and count}
    assert counts == expected, run.stderr
    return run.result


FROM_MEMORY = ("--read-from", "memory")
COUNTED = ("consumed", "failed", "sent_back", "dead_lettered", "dropped", "filtered")


def offset_of(row: Row) -> dict[str, int]:
    return {"physical_offset": row.physical_offset}


def offsets(store: StoreHarness, group: str = "g") -> dict[tuple[str, int], int]:
    """Return the group's offsets in the queues of T."""
    rows = (
        row for row in table_rows(store.store, "consumer_offsets") if (row.group, row.topic) == (group, "T")
    )
    return {(row.topic, row.queue_id): row.next_offset for row in rows}


def test_each_message_is_delivered_once_and_offsets_are_committed(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "a", "b", "c")
    consume(store, START_MS, listeners.name("accept"), consumed=3)
    assert listeners.handed() == [["T", 0, 0, "a", 0], ["T", 0, 1, "c", 0], ["T", 1, 0, "b", 0]]
    assert offsets(store) == {("T", 0): 2, ("T", 1): 1, ("T", 2): 0, ("T", 3): 0}
    before = store.store.snapshot().version(CONSUMER_OFFSETS)
    consume(store, START_MS, listeners.name("accept"))
    assert listeners.handed() == []
    assert store.store.snapshot().version(CONSUMER_OFFSETS) == before  # an idle run writes nothing
    fill(store, "d")
    consume(store, START_MS, listeners.name("accept"), "--max-messages", 1, consumed=1)
    assert listeners.handed() == [["T", 0, 2, "d", 0]]
    # What dispatch has not seen is not there yet.
    store.put(START_MS, {"topic": "T"})
    assert consume(store, START_MS, listeners.name("accept"))["awaiting_dispatch"] == 1
    # Another group begins where it says.
    consume(store, START_MS, listeners.name("accept"), "--from", "last", group="g2")
    assert offsets(store, "g2")["T", 0] == 3
    store.assert_log_invariants()


@pytest.mark.slow
def test_stored_offsets_override_a_timestamp_start(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "a", "b")
    fill(store, "c", "d", now=START_MS + 1_000)

    def bodies(*more: Any, **expected: int) -> list[str]:
        consume(store, START_MS + 3_000, listeners.name("accept"), *more, **expected)
        return [entry[3] for entry in listeners.handed()]

    from_time = ("--from", "timestamp", "--timestamp")
    assert bodies(*from_time, START_MS + 1, consumed=2) == ["c", "d"]
    fill(store, "e", now=START_MS + 2_000)
    # Where the group is recorded to have read to, its own offset counts, whatever the command says.
    assert bodies(*from_time, START_MS, "--read-from", "store", consumed=1) == ["e"]
    assert bodies(*from_time, START_MS, "--read-from", "both") == []
    recorded = offsets(store)
    assert recorded == {("T", 0): 3, ("T", 1): 2, ("T", 2): 0, ("T", 3): 0}
    assert bodies(*from_time, START_MS + 2_000, *FROM_MEMORY, consumed=1) == ["e"]
    assert bodies("--from", "last", *FROM_MEMORY) == []
    assert bodies("--from", "first", *FROM_MEMORY, "--max-messages", 2, consumed=2) == ["a", "b"]
    # A run that read again and ended early has not set the group back.
    assert offsets(store) == recorded
    assert bodies("--read-from", "store") == []


@pytest.mark.slow
@pytest.mark.parametrize("memory", [(), pytest.param(FROM_MEMORY, marks=pytest.mark.nightly)])
def test_failures_of_a_timestamp_start_are_retried(
    harness: Callable[..., StoreHarness], listeners: Listeners, memory: tuple[str, ...]
) -> None:
    """The retry topic is created after the group has started, and only earlier messages are skipped."""
    store = harness()
    fill(store, "before", now=START_MS - 1_000)
    fill(store, "later")
    began = ("--from", "timestamp", "--timestamp", START_MS)
    consume(store, START_MS, listeners.name("by_body"), *began, failed=1, sent_back=1)
    store.deliver(START_MS + 10_000_000)
    store.job("dispatch", START_MS + 10_000_000)
    consume(store, START_MS + 10_000_000, listeners.name("accept"), *began, *memory, consumed=1)
    handed = [entry[3:] for entry in listeners.handed()]
    assert handed == [["later", 1], ["later", 0]]  # the retry topic comes first


@pytest.mark.slow
def test_retry_is_delivered_after_group_offsets_are_lost(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "later")
    began = ("--from", "timestamp", "--timestamp", START_MS)
    consume(store, START_MS, listeners.name("by_body"), *began, failed=1, sent_back=1)
    store.deliver(START_MS + 10_000_000)
    store.job("dispatch", START_MS + 10_000_000)
    table = f"delta.`{store.store.path(CONSUMER_OFFSETS)}`"
    store.store.spark.sql(f"RESTORE TABLE {table} TO VERSION AS OF 0")
    consume(store, START_MS + 10_000_000, listeners.name("accept"), *began, consumed=1)


def with_due_retries(store: StoreHarness, now: int) -> None:
    store.job("topics", START_MS, "create-group", "g", "--retry-queues", 2)
    fill(store, *(f"old{number}" for number in range(8)))
    store.job("send_back", START_MS, "--group", "g", "--input", store.input(*map(offset_of, store.rows())))
    store.deliver(now)
    store.job("dispatch", now)


@pytest.mark.slow
@pytest.mark.parametrize("memory", [(), pytest.param(FROM_MEMORY, marks=pytest.mark.nightly)])
def test_timestamp_start_skips_earlier_retries_for_all_clients(
    prepared: Callable[..., StoreHarness], listeners: Listeners, memory: tuple[str, ...]
) -> None:
    later = START_MS + 10_000_000
    store = prepared(with_due_retries, later)
    began = ("--from", "timestamp", "--timestamp", later + 1, "--clients", "a,b", *memory)
    for _ in range(2):
        consume(store, later + 1, listeners.name("accept"), *began)
    retries = [row for row in table_rows(store.store, "consumer_offsets") if row.topic == "%RETRY%g"]
    assert (len(retries), sum(row.next_offset for row in retries)) == (2, 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    "clients",
    [
        (),
        pytest.param(("--clients", "a,b"), marks=pytest.mark.nightly),
        ("--clients", "a,b", "--client-id", "a"),
    ],
)
def test_group_started_from_last_reads_an_added_queue_fully(
    harness: Callable[..., StoreHarness], listeners: Listeners, clients: tuple[str, ...]
) -> None:
    store = harness()
    store.job("topics", START_MS, "create", "T", "--queues", 2)
    fill(store, "old", "old too")
    consume(store, START_MS, listeners.name("accept"), "--from", "last", *clients)
    assert offsets(store) == {("T", 0): 1, ("T", 1): 1}  # of all clients, also of one that has not read yet
    store.job("topics", START_MS, "update", "T", "--queues", 3)
    store.fill(START_MS, *[{"topic": "T", "queue_id": n, "body": f"new{n}"} for n in range(3)])
    if "--client-id" in clients:
        consume(store, START_MS, listeners.name("accept"), "--from", "last", *clients, consumed=2)
        clients = (*clients[:-1], "b")
        consume(store, START_MS, listeners.name("accept"), "--from", "last", *clients, consumed=1)
    else:
        consume(store, START_MS, listeners.name("accept"), "--from", "last", *clients, consumed=3)
    assert offsets(store) == {("T", 0): 2, ("T", 1): 2, ("T", 2): 1}


@pytest.mark.slow
def test_no_batch_starts_after_max_seconds(
    harness: Callable[..., StoreHarness], listeners: Listeners, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On this clock, each batch takes ten seconds."""
    store = harness()
    store.fill(START_MS, *[{"topic": "T", "queue_id": 0, "body": str(n)} for n in range(5)])
    deliver, pages = BatchJob.deliver, list[Any]()

    def counted(*arguments: Any) -> Any:
        pages.append(deliver(*arguments))
        return pages[-1]

    monkeypatch.setattr(BatchJob, "deliver", counted)
    for module in (consumer_run, task_reader):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 10.0 * len(pages)))
    monkeypatch.setattr(pacing.Pace, "entries", lambda *_: 1)
    consume(store, START_MS, listeners.name("accept"), "--max-seconds", 0)
    consume(store, START_MS, listeners.name("accept"), "--max-seconds", 15, consumed=2)
    assert offsets(store)["T", 0] == 2
    pages.clear()
    consume(store, START_MS, listeners.name("accept"), "--max-seconds", 30, consumed=3)
    assert [entry[3] for entry in listeners.handed()] == ["0", "1", "2", "3", "4"]


@pytest.mark.slow
def test_failures_are_retried_then_dead_lettered(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "ok", "later", "raises", "nothing", "later 5", "later -1")
    consume(store, START_MS, listeners.name("by_body"), consumed=1, failed=5, sent_back=4, dead_lettered=1)
    waiting = {bytes(row.body).decode(): row.queue_id + 1 for row in store.rows() if row.topic == SCHEDULE}
    assert waiting == {"later": 3, "raises": 3, "nothing": 3, "later 5": 5}
    (dead,) = [row for row in store.rows() if row.topic == "%DLQ%g"]
    assert (bytes(dead.body), dead.reconsume_times) == (b"later -1", 1)
    consume(store, START_MS, listeners.name("by_body"))
    listeners.handed()
    store.deliver(START_MS + 10_000)
    store.job("dispatch", START_MS + 10_000)
    # The retry topic is read too, whatever the filter, with the topic they failed in; the third time is one too many.
    tries = ("--max-reconsume-times", 1)
    consume(
        store,
        START_MS + 10_000,
        listeners.name("by_body"),
        *tries,
        "--filter",
        "none",
        failed=3,
        dead_lettered=3,
    )
    handed = listeners.handed()
    assert sorted((topic, body, times) for topic, _, _, body, times in handed) == [
        ("T", "later", 1), ("T", "nothing", 1), ("T", "raises", 1),
    ]  # fmt: skip
    store.assert_log_invariants()


@pytest.mark.slow
def test_batch_succeeds_up_to_its_ack_index(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    store.fill(START_MS, *[{"topic": "T", "queue_id": 0, "body": str(n)} for n in range(7)])
    hook = ("--hook", listeners.name("Hook"))
    consume(
        store,
        START_MS,
        listeners.name("first_two"),
        "--batch-size",
        3,
        *hook,
        consumed=5,
        failed=2,
        sent_back=2,
    )
    handed = listeners.handed()
    assert [entry for entry in handed if entry[0] == "hook"] == [
        ["hook", 1, "SUCCESS", True],
        *[["hook", 3, "SUCCESS", True]] * 2,
    ]
    failed = sorted(bytes(row.body) for row in store.rows() if row.purpose == "retry")
    assert failed == [b"2", b"5"]


@pytest.mark.slow
def test_hung_or_invalid_listener_blocks_no_other_message(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "ok", "hangs", "ok")
    consume(
        store,
        START_MS,
        listeners.name("by_body"),
        "--consume-timeout",
        0.02,
        consumed=2,
        failed=1,
        sent_back=1,
    )
    (sent_back,) = [row for row in store.rows() if row.purpose == "retry"]
    assert (bytes(sent_back.body), sent_back.queue_id) == (b"hangs", 2)  # level 3, as the sweep of a client
    fill(store, "ok", "wrong", "ok")
    listeners.handed()
    run = store.job(
        "consume",
        START_MS,
        "--group",
        "g",
        "--topic",
        "T",
        "--listener",
        listeners.name("by_body"),
        exit_status=1,
    )
    assert (run.result["error_code"], "'yes'" in run.stderr) == ("LISTENER_RESULT_INVALID", True)
    store.job("consume", START_MS, "--group", "g", "--listener", listeners.name("accept"))
    assert sorted(call[3] for call in listeners.handed()) == ["ok", "ok", "wrong"]
    assert [bytes(row.body) for row in store.rows() if row.purpose == "retry"] == [b"hangs", b"wrong"]


@pytest.mark.slow
def test_message_has_its_origin_and_consume_time(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    store.job(
        "put_messages", START_MS, "--input", store.input({"topic": "T", "body": "a"}), "--batch-id", "I"
    )
    store.job("dispatch", START_MS)
    found = consume(store, START_MS + 1, listeners.name("tells"), failed=1, sent_back=1)
    assert found["errors"] == {f"ValueError: [0, 0, 'I:0-1', None, '{START_MS + 1}']": 1}


@pytest.mark.slow
def test_group_config_controls_consumption(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "skipped")
    store.job("topics", START_MS, "create-group", "g", "--orderly", "--no-from-min-enable")
    consume(store, START_MS, listeners.name("in_order"))
    assert offsets(store)["T", 0] == 1  # begun at the end
    fill(store, "stuck", "ok", "behind")
    consume(store, START_MS, listeners.name("in_order"), consumed=1, failed=1)
    assert [handed[3] for handed in listeners.handed()] == ["stuck", "ok"]  # its queue waits


@pytest.mark.slow
def test_filters_select_messages_despite_hash_collisions(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    tagged = [
        {"topic": "T", "tags": tag, "body": tag, "properties": {"n": str(n)}}
        for n, tag in enumerate(("Aa", "BB", "C"))
    ]
    store.put(START_MS, *tagged, {"topic": "T", "body": "none"})
    store.job("dispatch", START_MS)
    cases = {
        ("TAG", "Aa || C"): ["Aa", "C"],
        ("TAG", "*"): ["Aa", "BB", "C", "none"],
        ("SQL92", "n > 0 AND TAGS IS NOT NULL"): ["BB", "C"],
    }
    for number, ((kind, expression), selected) in enumerate(cases.items()):
        filters = ("--filter-type", kind, "--filter", expression)
        left_out = 4 - len(selected)
        counts = {"consumed": len(selected)} | ({"filtered": left_out} if left_out else {})
        consume(store, START_MS, listeners.name("accept"), *filters, group=f"g{number}", **counts)
        assert [entry[3] for entry in listeners.handed()] == selected
    # A limit counts what is handed over; the rest waits.
    some = ("--filter-type", "SQL92", "--filter", "n >= 0", "--max-messages", 2)
    consume(store, START_MS, listeners.name("accept"), *some, group="h", consumed=2)
    first = {entry[3] for entry in listeners.handed()}
    result = consume(store, START_MS, listeners.name("accept"), *some, group="h", consumed=1, filtered=1)
    assert first | {entry[3] for entry in listeners.handed()} == {"Aa", "BB", "C"}
    assert result["consumed"] == 1


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("--filter-type", "SQL92", "--filter", "n >"), "SQL92 filter 'n >'"),
        (
            ("--filter-type", "REGEX", "--filter", "x"),
            "--filter-type is 'REGEX'; expected one of TAG, SQL92, CLASS",
        ),
        (("--model", "broadcasting"), "needs --client-id"),
        (("--model", "broadcasting", "--client-id", " "), "--client-id is empty"),
        (("--from", "timestamp"), "--from timestamp and --timestamp"),
        (("--clients", "a,b", "--client-id", "c"), "--client-id 'c' is not one of --clients 'a', 'b'"),
        (("--offsets-file", "x.json"), "--offsets-file needs --model broadcasting"),
        (("--topic", "TT"), "no topic 'TT' in this store; did you mean T?"),
    ],
)
def test_bad_options_are_rejected(
    harness: Callable[..., StoreHarness], listeners: Listeners, arguments: tuple[str, ...], said: str
) -> None:
    store = harness()
    store.job("topics", START_MS, "create", "T")
    topic = () if "--topic" in arguments else ("--topic", "T")
    given = ("--group", "g", *topic, "--listener", listeners.name("accept"))
    run = store.job("consume", START_MS, *given, *arguments, exit_status=2)
    assert said in run.stderr


@pytest.mark.slow
def test_reset_redelivers_and_retries_again(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "later", "ok", "ok")
    consume(store, START_MS, listeners.name("by_body"), consumed=2, failed=1, sent_back=1)
    reset = ("--group", "g", "--topic", "T", "--to-offset", 0, "--queue-id", 0)
    dry = store.job("reset_offsets", START_MS, *reset, "--dry-run").result
    assert (dry["queues"], offsets(store)["T", 0]) == (1, 2)
    assert store.job("reset_offsets", START_MS, *reset).result["queues"] == 1
    consume(store, START_MS, listeners.name("by_body"), consumed=1, failed=1, sent_back=1)
    claims = sorted(row.claim for row in store.rows() if row.purpose == "retry")
    assert claims == ["group:g#0", "group:g#1"]
    assert (
        store.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--skip-accumulation").result[
            "queues"
        ]
        == 4
    )
    store.job("reset_offsets", START_MS, "--group", "h", "--clone-from", "g", "--topic", "T")
    assert offsets(store, "h") == offsets(store)
    store.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-timestamp", START_MS)
    assert offsets(store)["T", 0] == 0
    wrong = store.job(
        "reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-offset", 9, exit_status=2
    )
    assert "queue 0 of T has offsets 0 to 2" in wrong.stderr
    both = store.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", exit_status=2)
    assert "one of --to-timestamp, --to-offset" in both.stderr
    store.assert_log_invariants()


@pytest.mark.slow
def test_failure_too_large_for_a_segment_is_a_dead_letter(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness(mappedFileSizeCommitLog=4096)
    record_bytes = 91 + len("T") + len("UNIQ_KEY") + 1 + 32 + 1  # without a body
    large = "x" * (4096 - 8 - record_bytes)  # the message fits to the byte
    store.put(START_MS, *[{"topic": "T", "queue_id": 0, "body": body} for body in (large, "later", "ok")])
    assert store.rows()[0].size_bytes == 4096 - 8
    store.job("dispatch", START_MS)
    arguments = ("--group", "g", "--topic", "T", "--listener", listeners.name("by_body"))
    run = store.job("consume", START_MS, *arguments)
    counts = {name: count for name, count in run.result.items() if name in COUNTED and count}
    assert counts == {"consumed": 1, "failed": 2, "sent_back": 1, "dead_lettered": 1}
    assert run.result["oversized"] == 1
    assert "physical offset 0" in run.stderr
    assert "4088" in run.stderr
    assert offsets(store)["T", 0] == 3
    request = store.input({"physical_offset": 0})
    again = store.job("send_back", START_MS, "--group", "g", "--input", request)
    assert (again.result["dead_lettered"], again.result["sent_back"], again.result["already"]) == (0, 0, 1)
    assert (
        store.job("redrive", START_MS, "--where", "topic = '%DLQ%g'", "--all-groups").result["redriven"] == 1
    )
    assert (store.rows()[-1].topic, store.bodies()[-1]) == ("T", large)
    store.assert_log_invariants()


@pytest.mark.slow
def test_reset_generations_stay_unique_after_a_restore(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "later -1")
    reset = ("--group", "g", "--topic", "T", "--to-offset", 0, "--queue-id", 0)
    store.job("reset_offsets", START_MS, *reset)
    consume(store, START_MS, listeners.name("by_body"), failed=1, dead_lettered=1)
    table = f"delta.`{store.store.path(CONSUMER_OFFSETS)}`"
    store.store.spark.sql(f"RESTORE TABLE {table} TO VERSION AS OF 0")
    store.job("reset_offsets", START_MS, *reset)
    consume(store, START_MS, listeners.name("accept"), consumed=1)


@pytest.mark.slow
def test_class_filter_sees_messages_and_its_exception_stops_the_pull(
    harness: Callable[..., StoreHarness], listeners: Listeners, tmp_path: Path
) -> None:
    store = harness(filterSupportUpload="true")
    store.fill(START_MS, *[{"topic": "T", "queue_id": n // 40, "body": str(n)} for n in range(80)])
    even = ("--filter-type", "CLASS", "--filter", listeners.name("Even"))
    consume(store, START_MS, listeners.name("accept"), *even, consumed=40, filtered=40)
    assert all(int(entry[3]) % 2 == 0 for entry in listeners.handed())
    # 77 is in queue 1, in the pull that begins at its offset 32, message 72: that one and those behind it wait.
    source = tmp_path / "uploaded.py"
    source.write_text(
        "class Picky:\n    def match(self, message, context):\n        return 80 / (int(message.body) - 77) > -100\n"
    )
    upload = ("--group", "h", "--topic", "T", "--filter-class", f"{source}:Picky")
    assert store.job("subscribe", START_MS, *upload).result["subscriptions"] == 1
    consume(store, START_MS, listeners.name("accept"), group="h", consumed=72, failed=1)
    assert (offsets(store, "h")["T", 0], offsets(store, "h")["T", 1]) == (40, 32)
    closed = harness()
    closed.job("topics", START_MS, "create", "T")
    assert "filterSupportUpload is false" in closed.job("subscribe", START_MS, *upload, exit_status=2).stderr
