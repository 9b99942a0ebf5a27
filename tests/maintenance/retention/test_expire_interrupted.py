"""Retention survives concurrent appends, kills and mismatched commits."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.maintain.history import cut_history
from commitlake.pipelines.maintenance.recovery.truncation import commit_log_deletion, is_append_only
from commitlake.pipelines.maintenance.retention import expire
from commitlake.pipelines.maintenance.retention.expire import plan_delete_segments, plan_expiry
from commitlake.pipelines.maintenance.retention.policy import Retention
from commitlake.pipelines.maintenance.validate.caches import plan_bounds
from commitlake.pipelines.messaging.produce import counted_input, put, put_input
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.log import append
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, bounds_write, read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.schemas import DERIVED, QUEUE_BOUNDS
from tests.conftest import write_jsonl
from tests.harness import START_MS, StoreHarness, apply_retention
from tests.histories import in_hours
from tests.lake.scenario import read_with_delta_rs
from tests.maintenance.retention.test_expire import (
    CONSUME,
    FOUR,
    HOUR,
    SEGMENT,
    SETTINGS,
    assert_valid,
    maintain,
    messages,
    old_store,
    put_old,
)
from tests.scenarios.aborts import abort_at
from tests.scenarios.processes import Moment
from tests.stored import table_rows


@pytest.fixture
def with_old_messages(prepared: Callable[..., StoreHarness]) -> StoreHarness:
    """A dispatched store with 20 old messages and a recent one."""
    return prepared(put_old, *messages(20), **SETTINGS)


@pytest.mark.slow
def test_bounds_restored_to_before_expiry_are_rejected(
    harness: Callable[..., StoreHarness],
) -> None:
    """Otherwise the offsets of expired messages would be reused, and groups would skip new messages."""
    one = harness(**SETTINGS)
    one.put(START_MS, *[{"topic": "A", "queue_id": 0} for _ in range(5)])
    empty = one.store.snapshot().version(QUEUE_BOUNDS)
    commit(one.store, lambda at: Plan((bounds_write(at, read_log_offsets(at)),)))
    early = one.store.snapshot().version(QUEUE_BOUNDS)
    one.put(START_MS, *messages(28))
    one.put(FOUR - HOUR, {"topic": "T", "queue_id": 0, "body": "young"})
    one.job("dispatch", FOUR - HOUR)
    assert apply_retention(one.store.uri, FOUR, hours=72).segments > 1
    late = one.store.snapshot().version(QUEUE_BOUNDS)
    new = ("--input", one.input({"topic": "A", "queue_id": 0, "body": "new"}))
    for version in (empty, early):
        restore_bounds(one, version)
        rejected = one.job("put_messages", FOUR, *new, exit_status=1)
        assert rejected.result["error_code"] == "QUEUE_BOUNDS_STALE"
        with pytest.raises(StoreError, match="has expired"):
            plan_bounds(one.store.snapshot(), one.store.settings)
        assert cut_history(one.store, QUEUE_BOUNDS, in_hours(2), fitted_seconds=3_600).warning is not None
    restore_bounds(one, late)
    one.job("put_messages", FOUR, *new)
    assert (one.rows()[-1].topic, one.rows()[-1].queue_offset) == ("A", 5)
    one.job("dispatch", FOUR)
    assert_valid(one, FOUR)


def restore_bounds(one: StoreHarness, version: int) -> None:
    one.store.spark.sql(
        f"RESTORE TABLE {delta_table(one.store.path(QUEUE_BOUNDS))} TO VERSION AS OF {version}"
    )


@pytest.mark.slow
def test_expiry_survives_an_append_before_each_commit(harness: Callable[..., StoreHarness]) -> None:
    one = old_store(harness, {"topic": "T", "unique_key": "timer", "deliver_at_ms": FOUR + 1}, *messages(20))
    put_by: list[str] = []

    def beside(planner: Callable[[Snapshot], Plan], at: Snapshot) -> Plan:
        plan = planner(at)
        name = getattr(planner, "__name__", "expiry")
        if name not in put_by:
            put_by.append(name)
            one.put(FOUR, {"topic": "T", "queue_id": 1, "body": name})
            one.deliver(FOUR + 1_000)
            commit(one.store, plan_dispatch)
        return plan

    real_commit, real_deletion = expire.commit_in_parts, expire.commit_log_deletion
    with (
        mock.patch.object(
            expire,
            "commit_in_parts",
            lambda commits, plan, *rest: real_commit(
                lambda planner: commits(partial(beside, planner)), plan, *rest
            ),
        ),
        mock.patch.object(
            expire, "commit_log_deletion", lambda store, plan: real_deletion(store, partial(beside, plan))
        ),
    ):
        done = apply_retention(one.store.uri, FOUR, hours=72)
    assert put_by == ["expiry", "plan_delete_segments"]
    # The timer was to be rolled, and was delivered first.
    assert (done.rolled, done.segments > 1) == (0, True)
    assert [body for body in one.bodies() if body in put_by] == put_by
    assert [row.purpose for row in one.by_key("timer")] == ["deliver"]
    one.job("dispatch", FOUR + 2_000)
    assert_valid(one, FOUR + 3_000)


@pytest.mark.slow
def test_put_planned_before_expiry_keeps_the_new_log_start(
    with_old_messages: StoreHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each append of the put writes bounds from the log offsets that it read before counting."""
    one = with_old_messages
    source = tmp_path / "files"
    source.mkdir()
    for file in range(3):
        write_jsonl(source / f"{file}.jsonl", messages(2, body="b"))
    monkeypatch.setattr(counted_input, "APPEND_BYTES", 1)
    monkeypatch.setattr(counted_input, "MAX_APPENDS_PER_FILE", 2**40)
    monkeypatch.setattr(append, "ROWS_BETWEEN_BOUNDS", 1)
    begun: list[int] = []
    offsets_read: list[LogOffsets] = []

    def put_counted(*counted: Any) -> dict[str, Any]:
        commit(one.store, lambda at: plan_expiry(at, FOUR, Retention(72, 72), "run"))
        begun.append(read_log_offsets(one.store.snapshot()).min_offset)
        return go_on(*counted)

    def read(at: Snapshot) -> LogOffsets:
        offsets_read.append(read_log_offsets(at))
        return offsets_read[-1]

    go_on = put_input._put_counted
    monkeypatch.setattr(put_input, "_put_counted", put_counted)
    monkeypatch.setattr(put, "read_log_offsets", read)
    assert one.job("put_messages", FOUR, "--input", source).result["appended"] == 6
    assert len({row.append_seq for row in one.rows()}) == 5
    log_offsets = read_log_offsets(one.store.snapshot())
    assert (log_offsets.min_offset, log_offsets.bounds_append_seq) == (begun[0], log_offsets.append_seq)
    assert begun[0] > 0
    assert min(log_offsets.min_queue_offsets.values()) > 0
    # When counting began, and after the expiry: what the put itself writes it knows.
    assert [found.min_offset for found in offsets_read] == [0, begun[0]]
    apply_retention(one.store.uri, FOUR, hours=72)
    assert_valid(one, FOUR)


@pytest.mark.slow
@pytest.mark.parametrize(
    "step", ["commit_log_deletion", pytest.param("plan_delete_derived", marks=pytest.mark.nightly)]
)
def test_interrupted_expiry_is_finished_at_any_hour(with_old_messages: StoreHarness, step: str) -> None:
    one = with_old_messages
    with mock.patch.object(expire, step, side_effect=RuntimeError("killed")):
        one.job("maintain", FOUR, exit_status=1)
    start = read_log_offsets(one.store.snapshot()).min_offset
    assert start > 0
    read = one.job("consume", FOUR, *CONSUME)
    left = sum(row.physical_offset >= start for row in one.rows())
    assert read.result["consumed"] == left
    one.put(FOUR + 1, {"topic": "T"})
    one.job("dispatch", FOUR + 1, "--rebuild")
    finished = maintain(one, FOUR + HOUR)
    assert finished["segments_expired"] == (start // SEGMENT if step == "commit_log_deletion" else 0)
    assert len(table_rows(one.store, "commitlog")) == left + 1
    for table in DERIVED:
        assert [row for row in table_rows(one.store, table.name) if row.segment < start] == [], table.name
    assert_valid(one, FOUR + HOUR)


def put_old_timer(one: StoreHarness) -> None:
    """Fill a dispatched store whose expired segments hold a pending timer."""
    put_old(one, {"topic": "T", "unique_key": "timer", "deliver_at_ms": FOUR + HOUR}, *messages(20))
    one.put(FOUR, *messages(2))
    one.job("dispatch", FOUR)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "moment", "altered"),
    [
        pytest.param("queue_bounds", Moment.DURING, 0, marks=pytest.mark.nightly),
        ("commitlog", Moment.BEFORE, 1),
        pytest.param("commitlog", Moment.AFTER, 1, marks=pytest.mark.nightly),
        pytest.param("consume_queue", Moment.AFTER, 0, marks=pytest.mark.nightly),
    ],
    ids=[
        "where the log begins is written",
        "the log is open",
        "rows have left the log",
        "the queues have followed",
    ],
)
def test_killed_maintain_recovers(
    prepared: Callable[..., StoreHarness], table: str, moment: Moment, altered: int
) -> None:
    one = prepared(put_old_timer, **SETTINGS)
    command = ("maintain", "--store", one.store.uri, "--now", FOUR)
    # Its copy of the timer is its first append.
    nth = 2 if table == "commitlog" else 1
    abort_at(moment, Path(one.store.uri) / table, *command, nth=nth, altered=altered)
    assert is_append_only(one.store.snapshot()) == (table != "commitlog")
    one.put(FOUR + 1, {"topic": "T"})
    one.job("dispatch", FOUR + 1)
    maintain(one, FOUR + 2)
    assert is_append_only(one.store.snapshot())
    assert len({row.segment for row in one.rows()}) < 4
    assert one.deliver(FOUR + HOUR)["delivered"] == 1
    one.job("dispatch", FOUR + HOUR)
    assert_valid(one, FOUR + HOUR)


@pytest.mark.slow
def test_mismatched_append_stops_expiry(with_old_messages: StoreHarness) -> None:
    one = with_old_messages
    commit(one.store, lambda at: plan_expiry(at, FOUR, Retention(72, 72), "run"))
    not_as_planned = RuntimeError("not as planned")
    with (
        mock.patch.object(expire, "expect_last_append_intact", side_effect=not_as_planned),
        pytest.raises(RuntimeError, match="not as planned"),
    ):
        commit_log_deletion(one.store, plan_delete_segments)
    assert len(one.rows()) == 21
    assert is_append_only(one.store.snapshot())


@pytest.mark.nightly
def test_log_stream_continues_after_expiry(with_old_messages: StoreHarness, tmp_path: Path) -> None:
    one = with_old_messages

    def follow() -> int:
        stream = one.store.spark.readStream.format("delta").option("ignoreDeletes", True)
        rows = stream.load(f"{one.store.uri}/commitlog").select("physical_offset").writeStream.format("delta")
        started = rows.option("checkpointLocation", str(tmp_path / "at")).trigger(availableNow=True)
        started.start(str(tmp_path / "rows")).awaitTermination()
        return len(read_with_delta_rs(str(tmp_path / "rows")))

    assert follow() == 21
    maintain(one)
    one.put(FOUR, {"topic": "T"})
    assert follow() == 22
