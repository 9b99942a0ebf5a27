"""Feeds through kills, races, retention and the loss of messages."""

import threading
from unittest.mock import patch

import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds import rounds
from commitlake.pipelines.lake.feeds.writing import tables
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.monitoring.report import targets
from commitlake.pipelines.monitoring.report.queries import run_queries
from tests.harness import START_MS
from tests.lake.feeds.messages import Feed, canal_ddl, canal_rows, person, postgres_row
from tests.lake.feeds.recordings import apart_from_start
from tests.lake.scenario import DAY_MS, expire_messages, expire_segments
from tests.lake.test_exactly_once import before_next_commit
from tests.replication.replicate.failures import fail_over_store
from tests.replication.replicate.test_replicate import slave_of
from tests.soak.crashes import JobAborted

pytestmark = pytest.mark.slow

TIMED = canal_rows("INSERT", [{"id": "1", "at": "2026-03-02 20:00:00"}], table="z", id="int", at="timestamp")


def in_both(*rows):
    """Insert into `t`, and into `u`, which has no key and would therefore show a repeated message."""
    return person("INSERT", *rows), person("INSERT", *rows, table="u", key=None)


def successor_of(feed):
    successor = Feed(feed.harness.copied("successor"), feed.changes)
    successor.to = feed.to
    return successor


def error_of(feed, **options):
    with pytest.raises(StoreError) as raised:
        feed.refresh(**options)
    return raised.value.code


def test_rebuild_finishes_an_interrupted_rename(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "a")))
    start = feed.refresh().next_offset
    monkeypatch.setattr(rounds.FeedLog, "complete_from", lambda log, topics: start)
    feed.append(canal_ddl("RENAME TABLE t TO w"))

    def kill_before_t(change, *arguments):
        if change.target.uri.endswith("/t"):
            raise JobAborted
        return tables.write_table(change, *arguments)

    with patch.object(rounds, "write_table", kill_before_t), pytest.raises(JobAborted):
        feed.refresh()
    feed.refresh(rebuild=True)
    assert (feed.rows(), feed.rows("shop/w")) == ([], [(1, "a")])


def test_stopped_table_keeps_its_segments_and_shows_as_lag(harness):
    feed = Feed(harness(mappedFileSizeCommitLog="1024"))
    feed.put(TIMED, *(person("INSERT", (key, "ann" if key else "bob")) for key in range(4)))
    feed.put(person("INSERT", (4, "cy")), topic="Other")
    assert error_of(feed, topic=["Feed", "Other"], source="default=Other") == "TIME_ZONE_REQUIRED"
    feed.store.dispatch(now_ms=START_MS)
    assert expire_segments(feed.harness, START_MS + DAY_MS) == 0
    metrics = feed.store.metrics(now_ms=START_MS).text.splitlines()
    assert [line.split()[-1] for line in metrics if line.startswith("commitlake_target_lag_messages")] == [
        "5.0",
        "1.0",
    ]
    snapshot = feed.harness.store.snapshot()
    section = targets.targets(run_queries(snapshot, [targets.lag_query(target_statuses(snapshot))]), START_MS)
    assert [(row["topic"], row["lag"]) for row in section.tables[0].rows] == [("Feed", 5), ("Other", 1)]
    assert (section.lead, len(section.warnings)) == ("1 target registered, 1 with messages waiting.", 1)

    feed.refresh(time_zone="UTC")
    assert expire_segments(feed.harness, START_MS + DAY_MS) > 1
    with pytest.raises(StoreError) as raised:  # shop.z has no such column
        feed.store.erase("false", "ticket", expired_where={feed.to: "name = 'bob'"})
    assert raised.value.code == "EXPIRED_DATA_NOT_SEARCHED"
    feed.store.erase("false", "ticket", expired_where={feed.to: "name = 'bob'", f"{feed.to}/shop/z": "false"})
    assert [name for _, name in feed.rows()] == ["ann", "ann", "ann", "cy"]
    # Its message has expired, so no erased message shows that the table lacks this row for a reason.
    feed.put(person("DELETE", (0, "bob")))
    assert [each.status for each in apart_from_start(feed.refresh())] == ["ok", "ok"]
    assert (feed.rows("shop/z", ["id"]), feed.rows(columns=["id"])) == ([(1,)], [(1,), (2,), (3,), (4,)])


def test_take_over_notices_messages_that_expired_before_their_segment(harness):
    feed = Feed(harness(topicReservedTime="Feed:1", topicExpiryEnable="true"))
    feed.append(person("INSERT", (1, "a")))
    feed.refresh()
    feed.append(person("INSERT", (2, "expires")))
    successor = successor_of(feed)
    successor.store.dispatch(now_ms=START_MS)
    assert expire_messages(successor.harness, START_MS + DAY_MS) == 2
    assert error_of(successor, take_over=True) == "TARGET_BEHIND_RETENTION"
    assert [each.code for each in apart_from_start(successor.refresh(rebuild=True))] == ["FEED_ROWS_MISSING"]
    assert feed.rows() == [(1, "a")]


def test_new_feed_leaves_out_an_erased_message_that_precedes_expired_ones(harness):
    feed = Feed(harness(topicReservedTime="Feed:1", topicExpiryEnable="true"))
    feed.put(person("INSERT", (1, "ann"), (2, "bob")), person("DELETE", (1, "ann")))
    feed.refresh()
    feed.store.dispatch(now_ms=START_MS)
    # Until the erasure is complete, the store keeps ann's row of the first message.
    feed.store.erase("body_text LIKE '%bob%'", "ticket", purge=False, now_ms=START_MS)
    assert expire_messages(feed.harness, START_MS + DAY_MS) == 1
    feed.put(person("INSERT", (3, "cy")))
    feed.to += "2"
    assert [each.status for each in apart_from_start(feed.refresh())] == ["ok"]
    assert feed.rows() == [(3, "cy")]


def test_rebuild_after_a_restore_undoes_only_the_lost_messages(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(
        *in_both((1, "a"), (2, "b")),
        person("INSERT", (1, "a"), table="u", key=None),
        person("INSERT", (1, "a"), table="v"),
    )
    start = feed.refresh().next_offset
    feed.append(person("DELETE", (1, "a"), table="u", key=None), canal_ddl("RENAME TABLE v TO w"))
    feed.refresh()
    successor = successor_of(feed)
    feed.append(
        canal_ddl("ALTER TABLE t RENAME COLUMN name TO title, ADD x int DEFAULT 1"),
        person("INSERT", (9, "lost"), table="u", key=None),
        canal_rows(
            "INSERT", [{"id": "9", "title": "lost", "x": "2"}], id="int", title="varchar(20)", x="int"
        ),
    )
    feed.refresh()
    successor.append(person("INSERT", (3, "c")), canal_ddl("ALTER TABLE t ADD x int DEFAULT 7"))
    monkeypatch.setattr(rounds.FeedLog, "complete_from", lambda log, topics: start)
    assert error_of(successor, take_over=True) == "TARGET_DIVERGED"
    result = successor.refresh(take_over=True, rebuild=True)
    assert feed.rows(columns=("id", "name", "x")) == [(1, "a", 7), (2, "b", 7), (3, "c", 7)]
    assert (feed.rows("shop/u"), feed.rows("shop/w")) == ([(1, "a"), (2, "b")], [(1, "a")])
    assert [each.table for each in apart_from_start(result) if each.problem] == ["shop.t", "shop.u"]


def test_lost_changes_that_debezium_sends_again_are_not_repeats(harness, monkeypatch):
    fields = [{"type": "int32", "field": "id"}]
    first, second = (postgres_row("c", key, fields, after={"id": key}) | {"properties": ""} for key in (1, 2))
    feed = Feed(harness(), "debezium")
    feed.append(first)
    start, successor = feed.refresh().next_offset, successor_of(feed)
    feed.append(second)
    feed.refresh()
    successor.append(second | {"store_timestamp": START_MS + 1})
    monkeypatch.setattr(rounds.FeedLog, "complete_from", lambda log, topics: start)
    successor.refresh(take_over=True, rebuild=True)
    assert feed.rows("shop/public/t", ["id"]) == [(1,), (2,)]


def test_take_over_with_a_stopped_table_applies_an_erasure_that_did_not_know_the_feed(harness, tmp_path):
    feed = Feed(harness())
    feed.put(TIMED, person("INSERT", (1, "ann-secret"), (2, "bob")))
    successor = Feed(slave_of(feed.harness, tmp_path / "slave"))
    assert error_of(feed) == "TIME_ZONE_REQUIRED"
    fail_over_store(successor.store, now_ms=START_MS)
    successor.store.maintain(forget_replica=feed.store.uri, scheduled=True, now_ms=START_MS)
    assert len(successor.store.erase("contains(body_text, 'ann-secret')", "ticket").shared) == 1
    assert error_of(successor, take_over=True) == "TIME_ZONE_REQUIRED"
    assert feed.rows() == [(2, "bob")]


def test_take_over_reports_rows_lost_with_an_expired_remainder(harness, tmp_path, caplog):
    feed = Feed(harness())
    feed.put(person("INSERT", (1, "ann-secret"), (2, "bob")), *in_both((3, "carol")))
    successor = Feed(slave_of(feed.harness, tmp_path / "slave"))
    feed.refresh()
    fail_over_store(successor.store, now_ms=START_MS)
    successor.store.maintain(forget_replica=feed.store.uri, scheduled=True, now_ms=START_MS)
    successor.store.erase("contains(body_text, 'ann-secret')", "ticket", purge=True, now_ms=START_MS)
    successor.store.dispatch(now_ms=START_MS)
    successor.store.change_settings({"topicReservedTime": "Feed:1", "topicExpiryEnable": True})
    successor.store.maintain(force=True, now_ms=START_MS + DAY_MS)

    assert [each.code for each in apart_from_start(successor.refresh(take_over=True))] == [
        "FEED_ROWS_MISSING",
        None,
    ]
    assert feed.rows() == [(3, "carol")]
    assert "deleting 2 rows" in caplog.text
    successor.append(*in_both((4, "dan")))
    for rebuild in (False, True):
        assert [each.status for each in apart_from_start(successor.refresh(rebuild=rebuild))] == [
            "inexact",
            "ok",
        ]


def test_interrupted_and_concurrent_runs(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(*in_both((1, "ann-secret"), (2, "b")))

    def kill_before_t(change, *arguments):
        if change.target.uri.endswith("/t"):
            assert has_written_u.wait(120)
            raise JobAborted
        try:
            return tables.write_table(change, *arguments)
        finally:
            has_written_u.set()

    has_written_u = threading.Event()
    with patch.object(rounds, "write_table", kill_before_t), pytest.raises(JobAborted):
        feed.refresh()
    assert feed.rows("shop/u") == [(1, "ann-secret"), (2, "b")]
    feed.store.erase("contains(body_text, 'ann-secret')", "ticket")
    feed.append(*in_both((3, "c")))

    # Another run finishes the interrupted round and the next one, while this run is about to commit to `t`.
    before_next_commit(monkeypatch, feed.refresh)
    assert feed.refresh().written == 0
    assert feed.rows() == feed.rows("shop/u") == [(2, "b"), (3, "c")]

    # Another run applies more, while this run is about to begin its round.
    feed.append(*in_both((4, "d")))
    before_next_commit(monkeypatch, lambda: (feed.append(*in_both((5, "e"))), feed.refresh()))
    assert feed.refresh().written == 0
    assert feed.rows() == feed.rows("shop/u") == [(2, "b"), (3, "c"), (4, "d"), (5, "e")]
