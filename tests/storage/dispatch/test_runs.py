"""Dispatch and `maintain` merge sorted runs, so that files stay few."""

from collections.abc import Callable

import pytest

from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.dispatch.runs import (
    FAN_IN,
    SortedRun,
    file_groups,
    joined_runs,
    mergeable,
    plan_merge,
    runs_of,
)
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.progress import last_derived_append
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.pipelines.storage.store.write_files import write_files
from commitlake.schemas import CONSUME_QUEUE, MESSAGE_INDEX
from tests.conftest import JobRun
from tests.storage.dispatch.log_rows import append, properties
from tests.stored import table_rows

MESSAGE = {"properties": properties(UNIQ_KEY="u", TAGS="TagA", KEYS="k")}


def runs(*rows: int) -> list[SortedRun]:
    return [SortedRun(append, append, count) for append, count in enumerate(rows)]


@pytest.mark.quick
def test_files_of_the_same_appends_form_one_run() -> None:
    assert joined_runs([SortedRun(4, 4, 5), SortedRun(0, 3, 10), SortedRun(2, 3, 10)]) == [
        SortedRun(0, 3, 20, 2),
        SortedRun(4, 4, 5),
    ]


@pytest.mark.quick
def test_newest_runs_of_similar_size_are_merged() -> None:
    assert mergeable(runs(1000, 30, 10), fan_in=2) == runs(1000, 30, 10)[1:]
    assert mergeable(runs(100, 30, 10), fan_in=2) == runs(100, 30, 10)
    assert mergeable(runs(100, 30, 10), fan_in=4) == []
    assert mergeable(runs(10), fan_in=1) == []
    assert mergeable([], fan_in=2) == []


@pytest.mark.quick
def test_large_merge_leaves_the_newest_runs() -> None:
    found = runs(9_000_000, 3_000_000, 700_000, 300_000, 200_000)
    assert mergeable(found, fan_in=2) == found[:3]
    assert mergeable(found[2:], fan_in=2) == found[2:]


@pytest.mark.quick
def test_merging_bounds_run_count_and_write_amplification() -> None:
    now: list[SortedRun] = []
    rewritten = 0
    for number in range(1000):
        now.append(SortedRun(number, number, 100))
        merged = mergeable(now)
        if merged:
            rewritten += sum(run.rows for run in merged)
            now = now[: len(now) - len(merged)] + joined_runs(
                [SortedRun(merged[0].first_append, number, sum(r.rows for r in merged))]
            )
        assert len(now) <= FAN_IN + 4
    assert sum(run.rows for run in now) == 100_000
    assert rewritten < 12 * 100_000


@pytest.mark.slow
def test_merge_keeps_every_row_and_dispatch_continues(
    store: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(3):
        append(store, MESSAGE, MESSAGE)
        commit(store, plan_dispatch)
    before = sorted(table_rows(store, "message_index"))
    assert len(runs_of(store.snapshot(), MESSAGE_INDEX)) == 3
    merged = commit(store, lambda at: plan_merge(at, MESSAGE_INDEX, fan_in=2))
    assert merged.result == {"files_compacted": 3}
    assert runs_of(store.snapshot(), MESSAGE_INDEX) == [SortedRun(0, 2, 12)]
    assert sorted(table_rows(store, "message_index")) == before
    append(store, MESSAGE)
    assert commit(store, plan_dispatch).counts["message_index"] == 2
    assert runs_of(store.snapshot(), MESSAGE_INDEX) == [SortedRun(0, 2, 12), SortedRun(3, 3, 2)]
    listed = file_groups(store.snapshot(), MESSAGE_INDEX)
    monkeypatch.setattr(Snapshot, "listed_files", lambda *_: None)  # as of a table of many files
    assert {*file_groups(store.snapshot(), MESSAGE_INDEX)} == {*listed}
    assert len(listed) == 2


@pytest.mark.nightly
def test_merge_replans_after_a_concurrent_dispatch(store: StoreTables) -> None:
    for _ in range(2):
        append(store, MESSAGE)
        commit(store, plan_dispatch)
    plans = 0

    def overtaken(at):  # type: ignore[no-untyped-def]
        nonlocal plans
        plans += 1
        plan = plan_merge(at, CONSUME_QUEUE, fan_in=2)
        if plans == 1:
            append(store, MESSAGE)
            commit(store, plan_dispatch)
        return plan

    commit(store, overtaken)
    assert plans == 2
    assert runs_of(store.snapshot(), CONSUME_QUEUE) == [SortedRun(0, 2, 3)]


@pytest.mark.slow
def test_other_jobs_commit_during_a_large_merge(store: StoreTables, monkeypatch: pytest.MonkeyPatch) -> None:
    def append_and_dispatch():
        append(store, MESSAGE)
        commit(store, plan_dispatch)

    def overtaken(table, write, base):
        written = write_files(table, write, base)
        if write.only_compacts:
            with spark_thread_pool(store.spark) as other:
                other.submit(append_and_dispatch).result()
            stale.append(store.snapshot().replace(CONSUME_QUEUE, []))
        return written

    stale = []
    for _ in range(2):
        append_and_dispatch()
    monkeypatch.setattr("commitlake.pipelines.storage.dispatch.runs.SMALL_MERGE_ROWS", 0)
    monkeypatch.setattr("commitlake.pipelines.storage.store.commit.write_files", overtaken)
    assert commit(store, lambda at: plan_merge(at, CONSUME_QUEUE, fan_in=2)).lost_races == 0
    assert runs_of(store.snapshot(), CONSUME_QUEUE) == [SortedRun(0, 1, 2), SortedRun(2, 2, 1)]
    assert last_derived_append(store.snapshot(), CONSUME_QUEUE) == 2
    with pytest.raises(CommitConflictError):
        commit(store, lambda at: Plan(tuple(stale)), attempts=1)


@pytest.mark.slow
def test_maintain_merges_runs_and_reports_files(
    commitlake: Callable[..., JobRun], store: StoreTables
) -> None:
    for _ in range(3):
        append(store, MESSAGE)
        commit(store, plan_dispatch)
    before = sorted(table_rows(store, "consume_queue"))
    dry = commitlake("maintain", "--store", store.uri, "--dry-run").result
    assert len(runs_of(store.snapshot(), CONSUME_QUEUE)) == 3
    done = commitlake("maintain", "--store", store.uri).result
    assert (dry["status"], done["status"]) == ("ok", "ok")
    # three files of the log, the queues, the index and maybe of progress
    assert done["files_compacted"] >= 9
    assert dry["files_compacted"] >= 9
    assert (done["segments_expired"], done["rolled"]) == (0, 0)
    assert len(runs_of(store.snapshot(), CONSUME_QUEUE)) == 1
    assert sorted(table_rows(store, "consume_queue")) == before
    assert commitlake("maintain", "--store", store.uri).result["files_compacted"] == 0
