"""Small files are merged in tiers, so that no byte is rewritten often."""

import random

import pytest

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.maintenance.maintain import tiers
from commitlake.pipelines.maintenance.maintain.compact_log import FILE_BYTES
from commitlake.pipelines.maintenance.maintain.tiers import TierFile, merge_small_files, plan_merges
from commitlake.pipelines.storage.log.sorted_files import SORTED_TAG
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.schemas import COMMITLOG, FAILURES, SKIPS
from tests.stored import table_rows

MIB = 1024**2


def new(size_bytes):
    return TierFile(AddAction({}), size_bytes)


def merged(size_bytes):
    return TierFile(AddAction({"tags": {SORTED_TAG: "topic"}}), size_bytes)


def test_nothing_is_merged_until_enough_files_have_settled():
    assert plan_merges([[new(1_000) for _ in range(132)]], 100) == []
    files = [new(1_000) for _ in range(133)]
    assert plan_merges([files], 100) == [files[:100]]


def test_large_file_separates_groups_and_stays():
    files = [new(1), new(1), new(100 * MIB), new(1), new(100 * MIB), new(1), new(1)]
    assert plan_merges([files], 2) == [files[:2], files[5:]]


def test_partitions_are_merged_separately():
    first, second = [new(1), new(1)], [new(1), new(1)]
    assert plan_merges([first, second], 2) == [first, second]


@pytest.mark.parametrize(("earlier", "joined"), [(6, 0), (7, 7)])
def test_merged_files_join_once_their_tier_is_full(earlier, joined):
    files = [merged(20 * MIB), *(merged(MIB) for _ in range(earlier)), new(MIB // 2), new(MIB // 2)]
    assert plan_merges([files], 2) == [files[-2 - joined :]]


def test_backlog_is_merged_in_bounded_groups():
    many, heavy = [new(1) for _ in range(2_500)], [new(30 * MIB) for _ in range(20)]
    assert [len(group) for group in plan_merges([many], 2)] == [1_000, 1_000, 500]
    assert [len(group) for group in plan_merges([heavy], 2)] == [8, 8, 4]


@pytest.mark.parametrize("append_bytes", [500, 8_000, 800_000])
def test_bytes_are_rewritten_few_times_and_few_files_remain(append_bytes):
    chance, files, appended, rewritten = random.Random(1), [], 0, 0
    for _ in range(1_500):
        sizes = [chance.uniform(0.2, 1.8) * append_bytes for _ in range(22)]
        files += map(new, sizes)
        appended += sum(sizes)
        for group in plan_merges([files], tiers.NEW_FILES):
            start, size_bytes = files.index(group[0]), sum(each.size_bytes for each in group)
            assert files[start : start + len(group)] == group
            assert size_bytes <= FILE_BYTES
            files[start : start + len(group)] = [merged(size_bytes)]
            rewritten += size_bytes
    assert rewritten / appended < 4
    assert sum(each.size_bytes < tiers.SMALL_BYTES for each in files) < 200


def test_log_keeps_its_rows_and_each_file_one_range(harness, monkeypatch):
    scenario = harness()
    for topic in "BABAB":
        scenario.append({"topic": topic})
    before = scenario.rows()
    monkeypatch.setattr(tiers, "NEW_FILES", 3)
    assert len(merge_small_files(scenario.store, COMMITLOG)) == 4
    assert merge_small_files(scenario.store, COMMITLOG) == []
    files = scenario.store.snapshot().all_files(COMMITLOG)
    spans = [(file.stats["minValues"]["append_seq"], file.stats["maxValues"]["append_seq"]) for file in files]
    assert (sorted(spans), scenario.rows()) == ([(0, 3), (4, 4)], before)
    assert not scenario.store.delta(COMMITLOG).newest().last_commit.changes_rows


@pytest.mark.parametrize("table", [FAILURES, SKIPS], ids=lambda table: table.name)
def test_outcomes_are_merged(store, monkeypatch, table):
    rows = [tuple((dict.fromkeys(table.names) | {"source_offset": offset}).values()) for offset in (3, 1, 2)]
    for row in rows:
        commit(store, lambda at, row=row: Plan((at.append(table, [row]),)))
    monkeypatch.setattr(tiers, "NEW_FILES", 2)
    assert len(merge_small_files(store, table)) == 3
    assert store.snapshot().file_count(table) == 1
    assert [tuple(row) for row in table_rows(store, table.name)] == sorted(rows)
