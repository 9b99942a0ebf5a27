"""Orderly and broadcasting consumers, and DataFrame listeners."""

from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.reading.query.consumers import consumer_status
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.messaging.consume.test_consume import consume, fill, offsets
from tests.stored import table_rows


@pytest.fixture
def listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Listeners:
    return Listeners(tmp_path, monkeypatch)


@pytest.mark.slow
def test_orderly_queue_pauses_at_a_failure_and_resumes(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "a", "b", "stuck", "d", "e", "f")  # queue 0: a stuck e, queue 1: b d f
    orderly = (listeners.name("in_order"), "--orderly")
    consume(store, START_MS, *orderly, consumed=4, failed=1)
    assert offsets(store) == {("T", 0): 1, ("T", 1): 3, ("T", 2): 0, ("T", 3): 0}
    consume(store, START_MS + 500, *orderly)  # its turn has not come
    consume(store, START_MS + 1_000, *orderly, failed=1)
    assert [entry[3:] for entry in listeners.handed() if entry[3] == "stuck"] == [["stuck", 0], ["stuck", 1]]
    consume(store, START_MS + 2_000, *orderly, consumed=2)
    assert listeners.handed() == [["T", 0, 1, "stuck", 2], ["T", 0, 2, "e", 0]]
    assert store.store.in_flight.count() == 0
    assert all(row.claim is None for row in store.rows())


@pytest.mark.slow
def test_orderly_message_is_dead_lettered_after_its_attempts(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    store.fill(
        START_MS, {"topic": "T", "queue_id": 0, "body": "x"}, {"topic": "T", "queue_id": 0, "body": "y"}
    )
    orderly = (listeners.name("never"), "--orderly", "--max-reconsume-times", 1)
    consume(store, START_MS, *orderly, failed=1)
    consume(store, START_MS + 1_000, *orderly, failed=2, dead_lettered=1)
    (dead,) = [row for row in store.rows() if row.topic == "%DLQ%g"]
    assert (bytes(dead.body), dead.reconsume_times) == (b"x", 2)
    assert offsets(store)["T", 0] == 1
    store.assert_log_invariants()


@pytest.mark.slow
def test_orderly_batch_counts_attempts_per_message(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    def put(*bodies: str) -> None:
        store.fill(START_MS, *[{"topic": "T", "queue_id": 0, "body": body} for body in bodies])

    def dead() -> list[tuple[bytes, int]]:
        return [(bytes(row.body), row.reconsume_times) for row in store.rows() if row.topic == "%DLQ%g"]

    store = harness()
    orderly = (listeners.name("never_any"), "--orderly", "--batch-size", 3, "--max-reconsume-times", 1)
    put("x")
    consume(store, START_MS, *orderly, failed=1)
    put("y", "z")  # they join the group of x, which has been tried once
    consume(store, START_MS + 1_000, *orderly, failed=3, dead_lettered=1)
    assert (dead(), offsets(store)["T", 0]) == ([(b"x", 2)], 1)
    (queue,) = consumer_status(store.store.snapshot(), "g").where("waits_at IS NOT NULL").collect()
    assert (queue.waits_at, queue.tries) == (1, 1)
    consume(store, START_MS + 2_000, *orderly, failed=2, dead_lettered=2)
    assert dead() == [(b"x", 2), (b"y", 2), (b"z", 2)]
    assert [handed[3:] for handed in listeners.handed()] == [
        ["x", 0], ["x", 1], ["y", 0], ["y", 1], ["z", 0], ["z", 1],
    ]  # fmt: skip
    assert store.store.in_flight.isEmpty()
    store.assert_log_invariants()


@pytest.mark.slow
@pytest.mark.parametrize("is_configured", [False, True], ids=["--orderly", "as the group is configured"])
def test_orderly_message_is_retried_forever_by_default(
    harness: Callable[..., StoreHarness], listeners: Listeners, is_configured: bool
) -> None:
    store = harness()
    store.fill(START_MS, {"topic": "T", "queue_id": 0, "body": "x"})
    in_group, in_command = (("--orderly",), ()) if is_configured else ((), ("--orderly",))
    store.job("topics", START_MS, "create-group", "g", *in_group)
    consume(store, START_MS, listeners.name("never"), *in_command, failed=1)
    consume(store, START_MS + 1_000, listeners.name("never"), *in_command, failed=1)
    assert [times for *_, times in listeners.handed()] == [0, 1]


@pytest.mark.slow
def test_broadcasting_clients_read_everything_and_never_retry(
    harness: Callable[..., StoreHarness], listeners: Listeners, tmp_path: Path
) -> None:
    store = harness()
    fill(store, "ok", "later")
    broadcasting = (listeners.name("by_body"), "--model", "broadcasting", "--client-id")
    consume(store, START_MS, *broadcasting, "c1", consumed=1, failed=1, dropped=1)
    consume(store, START_MS, *broadcasting, "c2", consumed=1, failed=1, dropped=1)
    consume(store, START_MS, *broadcasting, "c1")
    own = ("c3", "--offsets-file", tmp_path / "offsets.json")
    consume(store, START_MS, *broadcasting, *own, consumed=1, failed=1, dropped=1)
    consume(store, START_MS, *broadcasting, *own)
    assert (tmp_path / "offsets.json").read_text().startswith('{"offsetTable":{{')
    assert len(store.rows()) == 2
    clients = {row.client_id for row in table_rows(store.store, "consumer_offsets")}
    assert clients == {"c1", "c2", "c3"}


@pytest.mark.slow
def test_broadcasting_clients_read_their_group_retries(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "ok", "later")
    consume(store, START_MS, listeners.name("by_body"), consumed=1, failed=1, sent_back=1)
    listeners.handed()
    consume(
        store, START_MS, listeners.name("accept"), "--model", "broadcasting", "--client-id", "c1", consumed=2
    )
    assert [handed[3] for handed in listeners.handed()] == ["ok", "later"]


@pytest.mark.slow
def test_clients_share_the_queues(harness: Callable[..., StoreHarness], listeners: Listeners) -> None:
    store = harness()
    store.fill(START_MS, *[{"topic": "T", "queue_id": n, "body": str(n)} for n in range(4)])
    shared = (listeners.name("accept"), "--clients", "a,b", "--client-id")
    consume(store, START_MS, *shared, "b", consumed=2)
    assert [entry[3] for entry in listeners.handed()] == ["2", "3"]
    consume(store, START_MS, listeners.name("accept"), "--clients", "a,b", consumed=2)
    assert [entry[3] for entry in listeners.handed()] == ["0", "1"]


@pytest.mark.slow
def test_dataframe_listener_returns_a_status_per_row(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "ok", "later", "silent", "ok")
    table = ("--group", "g", "--topic", "T", "--listener", listeners.name("as_table"))
    assert (
        store.job("consume", START_MS, *table, "--orderly", exit_status=2).result["error_code"]
        == "CONFLICTING_OPTIONS"
    )
    consume(store, START_MS, listeners.name("as_table"), consumed=2, failed=2, sent_back=2)
    assert {bytes(row.body) for row in store.rows() if row.purpose == "retry"} == {b"later", b"silent"}
    errors = {row.error for row in table_rows(store.store, "failures")}
    assert errors == {"listener returned RECONSUME_LATER", "listener returned no status"}


@pytest.mark.slow
def test_conflicting_dataframe_statuses_are_rejected(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = harness()
    fill(store, "ok", "later", "ok")
    at = store.rows()[1].physical_offset
    table = ("--group", "g", "--topic", "T", "--listener", listeners.name("as_table_twice"))
    run = store.job("consume", START_MS, *table, exit_status=1)
    assert f"2 rows for the message at {at};" in run.stderr
    assert len(store.rows()) == 3
    assert offsets(store) == {}


def asks_for_a_pause(message, context):
    context.suspend_current_queue_time_millis = int(message.body)
    raise ConnectionError("the database is down")


@pytest.mark.slow
def test_orderly_pause_follows_the_context_or_else_the_option(harness):
    store = harness()
    fill(store, "20000", "-1")
    options = (f"{__name__}:asks_for_a_pause", "--orderly", "--suspend-current-queue-time-millis", 5_000)
    consume(store, START_MS, *options, failed=2)
    consume(store, START_MS + 4_999, *options)
    consume(store, START_MS + 19_999, *options, failed=1)
    consume(store, START_MS + 20_000, *options, failed=1)
    rows = table_rows(store.store, "in_flight")
    assert sorted((row.queue_id, row.due_ms - START_MS) for row in rows) == [(0, 40_000), (1, 24_999)]
