"""Operations forbidden by brokerPermission and by topic permissions."""

from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, SUBSCRIPTION_GROUPS, TOPICS, Table
from tests.harness import START_MS, StoreHarness, raw
from tests.messaging.consume.listeners import Listeners
from tests.stored import table_rows


@pytest.fixture
def listeners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Listeners:
    return Listeners(tmp_path, monkeypatch)


def with_messages(store: StoreHarness, *bodies: str) -> StoreHarness:
    """Append messages of T directly, because permissions may forbid a put."""
    store.job("topics", START_MS, "create", "T", "--queues", 1)
    store.append(*[{"body": body.encode(), "properties": raw(UNIQ_KEY=body)} for body in bodies])
    store.job("dispatch", START_MS)
    return store


def versions(store: StoreHarness, *tables: Table) -> list[int | None]:
    at = store.store.snapshot()
    return [at.version(table) for table in tables]


@pytest.mark.slow
def test_read_only_store_is_consumed_until_a_message_fails(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = with_messages(harness(brokerPermission="4"), "ok", "later")
    before = versions(store, COMMITLOG, TOPICS, SUBSCRIPTION_GROUPS)
    written = store.input({"topic": "T", "body": "b"})
    for rejected in (
        ("put_messages", "--input", written),
        ("put_messages", "--input", written, "--trace"),
        ("send_back", "--group", "g", "--input", store.input({"physical_offset": 0})),
        ("redrive", "--where", "true", "--to-topic", "T"),
    ):
        run = store.job(*rejected[:1], START_MS, *rejected[1:], exit_status=2)
        assert "brokerPermission is 4; expected 6 (4 to read, 2 to write)" in run.stderr, rejected
    assert versions(store, COMMITLOG, TOPICS, SUBSCRIPTION_GROUPS) == before

    consume = ("--group", "g", "--topic", "T", "--listener")
    run = store.job("consume", START_MS, *consume, listeners.name("by_body"), "--max-messages", 1)
    assert run.result["consumed"] == 1
    known = versions(store, COMMITLOG, TOPICS, CONSUMER_OFFSETS)
    run = store.job("consume", START_MS, *consume, listeners.name("by_body"), exit_status=1)
    assert (run.result["error_code"], "brokerPermission" in run.stderr) == ("SEND_BACK_NOT_PERMITTED", True)
    assert versions(store, COMMITLOG, TOPICS, CONSUMER_OFFSETS) == known
    assert store.job("consume", START_MS, *consume, listeners.name("accept")).result["consumed"] == 1


def test_unreadable_store_rejects_pulls_and_consumers(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = with_messages(harness(brokerPermission="2"), "ok")
    said = "This store may not be read: its setting brokerPermission is 2"
    consume = ("--group", "g", "--topic", "T", "--listener", listeners.name("accept"))
    for more in ((), ("--model", "broadcasting", "--client-id", "c")):
        assert said in store.job("consume", START_MS, *consume, *more, exit_status=2).stderr
    assert table_rows(store.store, "consumer_offsets") == []
    pulled = store.commitlake(
        "query", "pull", "--store", store.store.uri, "--topic", "T", "--queue-id", 0, "--offset", 0
    )
    assert (pulled.exit_status, pulled.result["found"], pulled.result["pull_status"]) == (
        0,
        0,
        "NO_PERMISSION",
    )
    assert (pulled.result["response_code"], pulled.result["next_offset"]) == (16, 0)
    assert pulled.result["remark"].startswith("this store may not be read: its setting brokerPermission is 2")


@pytest.mark.slow
def test_topic_permission_applies_only_to_pull_and_consume(
    harness: Callable[..., StoreHarness], listeners: Listeners
) -> None:
    store = with_messages(harness(), "ok")
    store.job("topics", START_MS, "update", "T", "--perm", "W")
    pull = ("--topic", "T", "--queue-id", 0, "--offset", 0)
    pulled = store.commitlake("query", "pull", "--store", store.store.uri, *pull).result
    assert pulled["pull_status"] == "NO_PERMISSION"
    assert (
        pulled["remark"]
        == "topic T may not be read (perm 2, without R); grant access with `topics update T --perm RW`"
    )
    by_offset = store.commitlake("query", "by-offset", "--store", store.store.uri, *pull)
    assert by_offset.result["found"] == 1
    # A listener that never fails needs no retry topic that is written, but nobody knows that before it is called.
    store.job("topics", START_MS, "update", "T", "--perm", "RW")
    store.job("topics", START_MS, "create", "%RETRY%g", "--queues", 1, "--perm", "R")
    consume = ("--group", "g", "--topic", "T", "--listener", listeners.name("accept"))
    run = store.job("consume", START_MS, *consume, exit_status=2)
    assert "topic %RETRY%g may not be written to (perm 4, without W)" in run.stderr
    assert listeners.handed() == []
    store.job("consume", START_MS, *consume, "--model", "broadcasting", "--client-id", "c")
    # Without retry queues failures are dropped, and their topic is asked for nothing.
    store.job("topics", START_MS, "update-group", "g", "--retry-queues", 0)
    assert store.job("consume", START_MS, *consume).result["consumed"] == 1
