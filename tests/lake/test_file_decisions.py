"""Which files of a keyed table are kept, merged, marked or rewritten. Needs no Spark."""

import json

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.lake.targets.compaction import CLEANUP_INTERVAL_MS
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.deletion_vectors import (
    ended_vector_files,
    is_worth_marking,
    vector_file,
    with_last_uses,
)
from commitlake.pipelines.lake.targets.layout import MAX_SMALL_FILES, SORTED, Layout
from commitlake.pipelines.lake.targets.replaced import (
    DEFAULT_HOURS,
    HOUR_MS,
    MAX_HELD_FILES,
    History,
    Replaced,
    Replacement,
    allowed_bytes,
    release_expensive,
    release_expired,
)

KB, MB, GB = 10**3, 10**6, 10**9
NOW_MS = 1000 * HOUR_MS
KEYED = Definition("Orders", upsert_key=("id",), deletion_vectors=True)


def history(size_bytes, every_ms, count, files=1):
    """A table that has replaced the same amount at each interval until now."""
    commits = [
        Replacement(n, NOW_MS - (count - n) * every_ms, n * size_bytes, n * files)
        for n in range(1, count + 1)
    ]
    return History(Replaced(count * size_bytes, count * files), iter(commits))


def kept_hours(table):
    return round((NOW_MS - table.oldest.time_ms) / HOUR_MS)


def test_cheap_files_stay_for_seven_days():
    table = history(MB, HOUR_MS, 200)
    release_expired(table, DEFAULT_HOURS, NOW_MS, is_eager=False)
    release_expensive([table], allowed_bytes(MB), NOW_MS)
    assert (kept_hours(table), table.held_files, table.is_cut) == (167, 168, False)
    assert sorted(table.versions.values()) == [32, 33, 32 * MB]


def test_few_expired_files_wait_for_maintenance():
    tables = [history(MB, HOUR_MS, 170) for _ in range(2)]
    for table, is_eager in zip(tables, (False, True), strict=True):
        release_expired(table, DEFAULT_HOURS, NOW_MS, is_eager)
    assert [len(table.released) for table in tables] == [0, 2]


def test_tables_share_the_budget():
    busy, idle, modest = (
        history(95 * MB, 120_000, 500),
        history(GB, 5 * HOUR_MS, 20),
        history(MB, HOUR_MS, 100),
    )
    release_expensive([busy, idle, modest], 9 * GB, NOW_MS)
    assert 8 * GB < busy.held_bytes + idle.held_bytes + modest.held_bytes <= 9 * GB
    assert abs(busy.held_bytes - idle.held_bytes) <= GB
    assert not modest.released


def test_last_hour_stays_at_the_expense_of_older_files():
    busy, idle, tiny = history(95 * MB, 36_000, 500), history(GB, 5 * HOUR_MS, 5), history(KB, HOUR_MS, 100)
    release_expensive([busy, idle, tiny], 9 * GB, NOW_MS)
    assert (busy.held_files, idle.held_files, tiny.held_files) == (100, 1, 100)


def test_many_small_files_are_not_cheap():
    table = history(KB, 10_000, 5000, files=10)
    release_expensive([table], 9 * GB, NOW_MS)
    assert MAX_HELD_FILES * 0.9 < table.held_files <= MAX_HELD_FILES


def test_allowance_leaves_room_within_the_bound():
    for size in (0, 95 * MB, 10 * GB, 10_000 * GB):
        assert allowed_bytes(size) * (1 + CLEANUP_INTERVAL_MS / HOUR_MS) + size <= 10 * GB + 2 * size


def data_file(size, rows=100_000, marked=0, tags=SORTED, vector="a", **partition):
    fields = {
        "size": size,
        "partitionValues": partition,
        "stats": json.dumps({"numRecords": rows}),
        "tags": tags,
    }
    if marked:
        fields["deletionVector"] = {
            "storageType": "u", "pathOrInlineDv": vector * 20, "sizeInBytes": 2 * marked, "cardinality": marked,
        }  # fmt: skip
    return AddAction(fields)


def test_small_files_stay_few_and_are_rewritten_rarely():
    files, rewritten = [data_file(3 * MB) for _ in range(30)], 0
    for _ in range(2000):
        files.append(data_file(2 * KB))
        if merged := Layout(KEYED, files).piled_up():
            rewritten += (size := sum(file.size for file in merged))
            files = [*(file for file in files if file not in merged), data_file(size)]
        assert sum(file.size < 800 * KB for file in files) < MAX_SMALL_FILES
    assert rewritten < 6 * 2000 * 2 * KB


def test_partitions_are_not_merged():
    layout = Layout(KEYED, [data_file(KB, day=str(day)) for day in range(100)])
    assert layout.piled_up() == layout.untidy() == []


def test_maintenance_keeps_sorted_files():
    tidy = [*(data_file(3 * MB) for _ in range(20)), data_file(3 * MB, marked=1000)]
    untidy = [
        data_file(30 * MB),
        data_file(3 * MB, tags=None),
        data_file(3 * MB, marked=20_000),
        data_file(KB),
        data_file(KB),
    ]
    assert Layout(KEYED, [*tidy, *untidy]).untidy() == untidy
    assert Layout(KEYED.with_options(deletion_vectors=False), tidy).untidy() == tidy[-1:]


def test_file_is_rewritten_once_its_vectors_cost_as_much():
    assert is_worth_marking(data_file(4 * MB, marked=1000), 1)
    assert not is_worth_marking(data_file(4 * MB, marked=3000), 1)
    assert is_worth_marking(data_file(4 * MB, marked=3000), 100)
    assert not is_worth_marking(data_file(4 * MB), 30_000)


def test_vector_file_ends_with_its_last_vector():
    shared, alone = data_file(MB, marked=1), data_file(MB, marked=1, vector="b")
    removed = with_last_uses([shared, alone, data_file(MB)], [data_file(MB, marked=5), data_file(MB)])
    assert list(ended_vector_files(removed)) == [vector_file(alone)]
