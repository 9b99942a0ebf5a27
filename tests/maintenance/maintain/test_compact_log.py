"""Log compaction lets readers skip other topics, and changes no row."""

import json
import shutil
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import duckdb
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable
from pyspark.sql import SparkSession

from commitlake.api.run import LibraryRun
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.maintain import compact_log
from commitlake.pipelines.maintenance.maintain.compact_log import FILE_BYTES, SORTED_TAG, plan_ranges
from commitlake.pipelines.maintenance.recovery.truncation import commit_log_deletion
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG
from tests.brokers.export_store.test_export_store import files_of
from tests.conftest import PROJECT, JobRun
from tests.harness import START_MS, Commitlake, StoreHarness
from tests.storage.dispatch.log_rows import append


def log_file(first: float, last: float, is_sorted: bool = False) -> AddAction:
    """Describe a file of segment 0 whose offsets are given as multiples of FILE_BYTES."""
    stats = {
        "minValues": {"physical_offset": int(first * FILE_BYTES)},
        "maxValues": {"physical_offset": int(last * FILE_BYTES)},
    }
    tags = {SORTED_TAG: ""} if is_sorted else None
    return AddAction({"partitionValues": {"segment": "0"}, "stats": json.dumps(stats), "tags": tags})


@pytest.mark.parametrize(
    ("files", "sources_by_range"),
    [
        pytest.param([log_file(0, 0.9, True), log_file(1, 1.5, True)], {}, id="sorted"),
        pytest.param([log_file(0, 0.001)], {}, id="smaller than a row group"),
        pytest.param([log_file(0, 0.5)], {0: 1}, id="unsorted"),
        pytest.param(
            [log_file(0, 0.9, True), log_file(1, 1.5, True), log_file(1.6, 1.6)], {1: 2}, id="appended"
        ),
        pytest.param([log_file(0, 0.9, True), log_file(0.999, 1)], {0: 2, 1: 1}, id="across a boundary"),
        pytest.param(
            [AddAction({"partitionValues": {"segment": "0"}})], {0: 1, 1: 1, 2: 1}, id="no statistics"
        ),
    ],
)
def test_only_changed_ranges_are_planned(files: list[AddAction], sources_by_range: dict[int, int]) -> None:
    ranges = plan_ranges(files, 3 * FILE_BYTES)
    assert {each.start // FILE_BYTES: len(each.sources) for each in ranges} == sources_by_range


def compact(store: StoreTables, dry_run: bool = False) -> int:
    return compact_log.compact_log(LibraryRun("maintain", store.uri, caller=store.spark), dry_run)


def data_files(store: StoreTables) -> list[str]:
    return DeltaTable(store.path(COMMITLOG)).file_uris()


@pytest.mark.slow
def test_readers_skip_other_topics(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compact_log, "ROW_GROUP_BYTES", 16_384)
    one = harness()
    one.put(
        START_MS, *[{"topic": f"t{number % 100:02d}", "body": f"{number:300d}"} for number in range(3_000)]
    )
    store, before = one.store, one.rows()
    assert one.job("maintain", START_MS).result["files_compacted"] > 0
    (path,) = data_files(store)
    assert one.job("maintain", START_MS).result["files_compacted"] == 0
    assert (data_files(store), one.rows()) == ([path], before)

    (fragment,) = DeltaTable(store.path(COMMITLOG)).to_pyarrow_dataset().get_fragments()
    needed = {group.id for group in fragment.subset(pc.field("topic") == "t42").row_groups}
    assert len(needed) <= 0.05 * fragment.num_row_groups

    # Destroy the other row groups, so that the queries succeed only if they skip them.
    metadata = pq.read_metadata(path)
    with open(path, "r+b") as file:
        for number in set(range(metadata.num_row_groups)) - needed:
            for column in metadata.row_group(number).to_dict()["columns"]:
                file.seek(column["data_page_offset"])
                file.write(bytes(16))
    Path(path).with_name(f".{Path(path).name}.crc").unlink()
    bodies = [(bytes(row.body),) for row in before if row.topic == "t42"]
    assert duckdb.execute("SELECT body FROM read_parquet(?) WHERE topic = 't42'", [path]).fetchall() == bodies
    assert store.messages.where("topic = 't42'").select("body").collect() == bodies
    wanted = before[1_542]
    assert store.commitlog.where(f"physical_offset = {wanted.physical_offset}").collect() == [wanted]


@pytest.mark.slow
def test_row_groups_are_bounded_by_uncompressed_bytes(store: StoreTables) -> None:
    append(store, *[{}] * 500)
    append(store, *[{"body": bytes(1024**2)}] * 12)
    assert compact(store, dry_run=True) == compact(store) > 0
    file = pq.ParquetFile(*data_files(store))
    sizes = [file.read_row_group(number, ["body"]).nbytes for number in range(file.num_row_groups)]
    assert max(sizes) <= compact_log.ROW_GROUP_BYTES + 1024**2


@pytest.mark.slow
def test_export_and_replica_are_unchanged(
    spark: SparkSession,
    commitlake: Commitlake,
    imported_broker: Callable[[str], tuple[Path, JobRun]],
    golden_broker: Callable[[str], Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = StoreTables(spark, str(shutil.copytree(imported_broker("a")[0], tmp_path / "master")))
    monkeypatch.setattr(compact_log, "FILE_BYTES", store.settings.segment_bytes * 2 // 3)
    monkeypatch.setattr(compact_log, "ROW_GROUP_BYTES", 4_096)
    monkeypatch.setattr(compact_log, "FILES_PER_CORE", 3)
    before = sorted(store.commitlog.drop("append_seq").collect())
    assert compact(store) > 0
    assert compact(store) == 0
    offsets = sorted(
        (pq.ParquetFile(path).read()["physical_offset"].to_pylist() for path in data_files(store)), key=min
    )
    assert any(each != sorted(each) for each in offsets)
    assert all(max(earlier) < min(later) for earlier, later in pairwise(offsets))

    export, broker = tmp_path / "export", golden_broker("a")
    assert commitlake("export_store", "--store", store.uri, "--to", export).exit_status == 0
    for name in ("commitlog", "consumequeue"):
        assert files_of(export / name) == files_of(broker / name)
    assert sorted(files_of(export / "index").values()) == sorted(files_of(broker / "index").values())

    replica = StoreTables(spark, str(tmp_path / "replica"))
    run = commitlake("replicate", "--store", replica.uri, "--master", store.uri, "--replica-id", "r")
    assert run.exit_status == 0, run.stderr
    assert sorted(replica.commitlog.drop("append_seq").collect()) == before


def test_large_append_has_bounded_row_groups(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("commitlake.pipelines.storage.store.write_files.ROW_GROUP_BYTES", 25_000)
    one = harness()
    one.put(START_MS, *[{"topic": "T", "body": "x" * 10_000}] * 10)
    files = [pq.read_metadata(path) for path in data_files(one.store)]
    assert (
        max(file.row_group(number).num_rows for file in files for number in range(file.num_row_groups)) == 2
    )


def truncate(store: StoreTables) -> None:
    commit_log_deletion(
        store,
        lambda at: Plan((at.replace(COMMITLOG, [], between("physical_offset", 100)),)),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_job", "replaced", "offsets"),
    [
        pytest.param(lambda store: append(store, {}), 2, [0, 100, 200], id="append"),
        pytest.param(truncate, 0, [0], id="truncation"),
        pytest.param(compact, 0, [0, 100], id="compaction"),
    ],
)
def test_concurrent_commit_is_preserved(
    store: StoreTables,
    monkeypatch: pytest.MonkeyPatch,
    other_job: Callable[[StoreTables], object],
    replaced: int,
    offsets: list[int],
) -> None:
    append(store, {"topic": "b"})
    append(store, {"topic": "a"})
    reader, under_lock = store.snapshot().read(COMMITLOG), compact_log.under_lock

    def after_other_job(*arguments: Any) -> None:
        monkeypatch.setattr(compact_log, "under_lock", under_lock)
        other_job(store)
        under_lock(*arguments)

    monkeypatch.setattr(compact_log, "under_lock", after_other_job)
    assert compact(store) == replaced
    assert sorted(row.physical_offset for row in store.commitlog.collect()) == offsets
    assert len(reader.collect()) == 2


def test_rewrite_that_loses_rows_is_rejected(store: StoreTables, monkeypatch: pytest.MonkeyPatch) -> None:
    append(store, {})
    append(store, {})
    monkeypatch.setattr(compact_log, "_write_sorted", lambda *_: [])
    with pytest.raises(StoreError) as raised:
        compact(store)
    assert (raised.value.code, store.commitlog.count()) == ("COMMIT_MISMATCH", 2)


@pytest.mark.slow
@pytest.mark.parametrize("release", ["6894987", "6c987a8"])
def test_released_store_is_compacted(spark: SparkSession, tmp_path: Path, release: str) -> None:
    shutil.unpack_archive(PROJECT / "tests" / "data" / "released" / f"store-{release}.tar.gz", tmp_path)
    store = StoreTables(spark, str(tmp_path / "store"))
    before = sorted(store.commitlog.collect())
    assert compact(store) > 0
    assert (compact(store), sorted(store.commitlog.collect())) == (0, before)
