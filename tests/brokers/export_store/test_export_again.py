"""Repeated exports: after appends, truncation or interruption, or after a broker has used the export."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from commitlake.pipelines.brokers.broker_files.export_note import NOTE
from commitlake.pipelines.brokers.export_store import index
from commitlake.pipelines.brokers.export_store.directory import ExportDirectory
from commitlake.pipelines.brokers.export_store.export import Export, ExportManifest
from commitlake.pipelines.brokers.export_store.index import KnownIndex
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CUTS
from tests.brokers.export_store.test_export_store import files_of
from tests.conftest import JobRun, write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.maintenance.validate.damages import lose_data

EXPORT_MODULE = "commitlake.pipelines.brokers.export_store.export"
# Copying an export would fill the holes of its sparse files, which have 1 GB by default.
SMALL_FILES = {
    "mappedFileSizeCommitLog": "4096",
    "mappedFileSizeConsumeQueue": "200",
    "maxIndexNum": "8",
    "maxHashSlotNum": "4",
}
MESSAGE = {"topic": "T", "queue_id": 0, "body": "a"}


def run_export(store: StoreHarness, exit_status: int = 0) -> JobRun:
    return store.job("export_store", START_MS, "--to", store.directory / "export", exit_status=exit_status)


def interrupt_export(store: StoreHarness, step: str) -> None:
    with patch(f"{EXPORT_MODULE}.{step}", side_effect=RuntimeError("killed")):
        run_export(store, exit_status=1)


def put_and_export(store: StoreHarness) -> None:
    store.put(START_MS, MESSAGE)
    run_export(store)


@pytest.fixture
def exported(prepared: Callable[..., StoreHarness]) -> StoreHarness:
    """A store whose only message is in `export`."""
    return prepared(put_and_export, **SMALL_FILES)


@pytest.fixture
def export(exported: StoreHarness) -> Path:
    return exported.directory / "export"


def append_as_a_broker(export: Path, content: bytes) -> None:
    with (export / "commitlog" / f"{0:020d}").open("r+b") as segment:
        segment.seek(json.loads((export / NOTE).read_text())["end_offset"])
        segment.write(content)


def record_truncation(store: StoreTables) -> None:
    truncation = store.spark.createDataFrame([(1, 0)], CUTS.columns)
    commit(store, lambda snapshot: Plan((snapshot.replace(CUTS, truncation, equal_to(append_seq=1)),)))


@pytest.mark.slow
def test_repeated_export_writes_only_new_data(
    commitlake: Callable[..., JobRun], new_store: Callable[..., StoreTables], tmp_path: Path
) -> None:
    store = new_store(**SMALL_FILES)
    at, to = ("--store", store.uri), ("--to", tmp_path / "export")

    def put(name: str, rows: int) -> None:
        messages = [
            {
                "topic": "T",
                "queue_id": row % 2,
                "keys": f"k{row % 5}",
                "tags": "a",
                "body": f"{name}{row}" * 9,
            }
            for row in range(rows)
        ]
        run = commitlake("put_messages", *at, "--input", write_jsonl(tmp_path / f"{name}.jsonl", messages))
        assert run.exit_status == 0, run.stderr

    put("first", 25)
    first = commitlake("export_store", *at, *to)
    assert (first.exit_status, first.result["messages"]) == (0, 25), first.stderr
    untouched = {file: file.stat().st_ino for file in (tmp_path / "export" / "commitlog").iterdir()}
    put("second", 25)
    second = commitlake("export_store", *at, *to)
    assert second.exit_status == 0, second.stderr
    assert second.result["messages"] < 50  # the whole segments stay as they are
    kept = [file for file, inode in untouched.items() if file.stat().st_ino == inode]
    assert len(kept) == len(untouched) - 1

    assert commitlake("export_store", *at, "--to", tmp_path / "whole").exit_status == 0
    names = ("commitlog", "consumequeue", "index")
    for name in names:
        assert files_of(tmp_path / "export" / name) == files_of(tmp_path / "whole" / name), name
    nothing = commitlake("export_store", *at, *to)
    assert (nothing.exit_status, nothing.result["messages"]) == (0, 0)

    # What was exported imports as the same log.
    again = tmp_path / "again"
    conf = tmp_path / "broker.conf"
    conf.write_text("mappedFileSizeConsumeQueue=200\nmaxIndexNum=8\nmaxHashSlotNum=4\n")
    back = commitlake("import_store", "--store", again, "--from", tmp_path / "export", "--broker-conf", conf)
    assert (back.exit_status, back.result["messages"]) == (0, 50), back.stderr
    columns = [name for name in store.commitlog.columns if name not in ("append_seq", "append_id")]
    log, imported = (
        StoreTables(store.spark, uri).commitlog.select(columns).orderBy("physical_offset").collect()
        for uri in (store.uri, str(again))
    )
    assert imported == log


@pytest.mark.parametrize(
    ("changed", "complaint"),
    [
        ({"append_seq": "1"}, 'has append_seq "1", expected a whole number'),
        ({"last_record": {}}, "has last_record {}, expected a list that begins with an offset"),
        ({"index_files": {"0": ["name"]}}, "has index_files .*, expected name and items by number"),
        ({"index_files": {"a": ["name", 1]}}, "has index_files .*, expected name and items by number"),
        ({"index_segments": [1]}, r"has index_segments \[1\], expected whole numbers by segment"),
        ({"index_files": ...}, "lacks index_files. Restore the file"),
        ({"of_later": 1}, "has of_later, which this version does not know"),
    ],
)
def test_invalid_export_manifest_is_rejected(changed: dict[str, Any], complaint: str) -> None:
    note = ExportManifest(
        "id",
        1,
        9,
        KnownIndex({0: ("name", 3)}, {0: 3}, 7, 4),
        0,
        [5, 4, "T"],
        20,
        [1, 2],
        [["g", "t", "*"]],
        "a",
    )
    assert ExportManifest.of(note.content(), "/e") == note
    content = {
        name: value for name, value in (json.loads(note.content()) | changed).items() if value is not ...
    }
    with pytest.raises(BadInput, match=f"^/e/{NOTE} {complaint}"):
        ExportManifest.of(json.dumps(content).encode(), "/e")


def test_concurrently_changed_export_is_rejected(
    commitlake: Callable[..., JobRun], store: StoreTables, tmp_path: Path
) -> None:
    late = Export(store, str(tmp_path / "export"), 0)
    assert commitlake("export_store", "--store", store.uri, "--to", tmp_path / "export").exit_status == 0
    whole = files_of(tmp_path / "export")
    with pytest.raises(StoreError, match="Another export has written to"):
        late.write(lambda _: None)
    assert files_of(tmp_path / "export") == whole


def test_export_extended_by_a_broker_is_rejected(exported: StoreHarness, export: Path) -> None:
    append_as_a_broker(export, b"\1")
    assert "a broker has appended to it" in run_export(exported, exit_status=2).stderr


def test_export_with_offsets_advanced_by_a_broker_is_rejected(exported: StoreHarness, export: Path) -> None:
    """Consuming appends nothing, and a broker rewrites the offsets file even if no offset changed."""
    offsets = export / "config" / "consumerOffset.json"
    offsets.write_text('{"dataVersion":{"counter":7},"offsetTable":{}}')
    run_export(exported)
    read = '{"dataVersion":{"counter":7},"offsetTable":{"T@g":{0:1}}}'
    offsets.write_text(read)
    assert "changed the consumer offsets" in run_export(exported, exit_status=2).stderr
    assert offsets.read_text() == read


@pytest.mark.nightly
def test_interrupted_export_resumes(exported: StoreHarness, export: Path) -> None:
    whole = files_of(export / "commitlog")
    shutil.rmtree(export / "commitlog")
    (export / "commitlake-export.json").unlink()
    (export / "_export").mkdir()
    (export / "_export" / "part").write_text("half a file")
    run_export(exported)
    assert files_of(export / "commitlog") == whole
    assert not (export / "_export").exists()


def test_truncation_rewrites_the_export(exported: StoreHarness, export: Path) -> None:
    stale = export / "consumequeue" / "gone" / "0" / f"{0:020d}"
    stale.parent.mkdir(parents=True)
    stale.write_bytes(b"entries of rows that were cut off")
    record_truncation(exported.store)
    assert run_export(exported).result["messages"] == 1
    assert not stale.exists()


@pytest.mark.slow
def test_export_with_a_missing_segment_is_rewritten_even_after_interruption(
    exported: StoreHarness, export: Path
) -> None:
    first = files_of(export / "commitlog")
    for path in (export / "commitlog").iterdir():
        path.unlink()
    interrupt_export(exported, "write_segments")
    assert run_export(exported).result["messages"] == 1
    assert files_of(export / "commitlog") == first


@pytest.mark.nightly
def test_interrupted_incremental_export_resumes(
    commitlake: Callable[..., JobRun], store: StoreTables, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    at, to = ("--store", store.uri), ("--to", tmp_path / "export")
    for name in ("first", "second"):
        rows = [{"topic": "T", "queue_id": 0, "body": name, "deliver_through": "3,4"}]
        commitlake("put_messages", *at, "--input", write_jsonl(tmp_path / f"{name}.jsonl", rows))
        with monkeypatch.context() as killed:
            if name == "second":
                killed.setattr(f"{EXPORT_MODULE}.config_files", lambda *_: 1 // 0)
            run = commitlake("export_store", *at, *to)
            assert run.exit_status == (1 if name == "second" else 0), run.stderr
    assert (tmp_path / "export" / "abort").exists()
    again = commitlake("export_store", *at, *to)
    assert again.exit_status == 0, again.stderr
    assert "2 waiting messages" in again.stderr
    assert not (tmp_path / "export" / "abort").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [True, False])
def test_interrupted_export_opened_by_a_broker_is_rejected(
    exported: StoreHarness, export: Path, is_first: bool
) -> None:
    """A 5.x broker writes its process id to `abort` and deletes it on shutdown. A 4.x broker writes a checkpoint."""
    if is_first:
        shutil.rmtree(export)
    exported.put(START_MS, MESSAGE | {"body": "second"})
    interrupt_export(exported, "read_settled")
    abort = export / "abort"
    log = files_of(export / "commitlog")
    assert abort.read_bytes() == b""
    abort.write_text("4711")
    running = run_export(exported, exit_status=2)
    abort.unlink()
    ended = run_export(exported, exit_status=2)
    abort.touch()
    (export / "checkpoint").write_bytes(bytes(4096))
    running_4 = run_export(exported, exit_status=2)
    (export / "checkpoint").unlink()
    for run in (running, ended, running_4):
        assert "a broker has been started on it" in run.stderr
    assert files_of(export / "commitlog") == log
    run_export(exported)
    assert (export / "checkpoint").stat().st_size > 0


def test_truncated_export_extended_by_a_broker_is_rejected(exported: StoreHarness, export: Path) -> None:
    record_truncation(exported.store)
    append_as_a_broker(export, b"appended")
    assert "a broker has appended to it" in run_export(exported, exit_status=2).stderr


def test_export_whose_last_segment_the_broker_expired_is_rejected(
    exported: StoreHarness, export: Path
) -> None:
    log = export / "commitlog"
    for segment in (4096, 8192):
        (log / f"{segment:020d}").write_bytes(b"\1" * 4096)
    (log / f"{0:020d}").unlink()
    assert "a broker has appended to it" in run_export(exported, exit_status=2).stderr
    assert sorted(path.name for path in log.iterdir()) == [f"{segment:020d}" for segment in (4096, 8192)]


def test_partly_filled_index_is_outdated_by_a_new_capacity(tmp_path: Path) -> None:
    to, known = ExportDirectory(str(tmp_path)), index.KnownIndex({0: ("first", 3)}, slots=5)
    to.write("index/first", [], 40 + 4 * 5 + 20 * 8)
    assert known.holds(to, Settings.of({"maxIndexNum": "8", "maxHashSlotNum": "5"}))
    assert not known.holds(to, Settings.of({"maxIndexNum": "12", "maxHashSlotNum": "5"}))


@pytest.mark.slow
def test_incremental_export_reads_keys_only_for_new_index_files(
    commitlake: Callable[..., JobRun],
    new_store: Callable[..., StoreTables],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = new_store(mappedFileSizeCommitLog="2048", maxIndexNum="8", maxHashSlotNum="5")
    sort, read = index._sorted_items, []

    def sorted_items(at: Snapshot, to: ExportDirectory, segment: int) -> list[tuple[int, int]]:
        read.append(segment)
        return sort(at, to, segment)

    monkeypatch.setattr(index, "_sorted_items", sorted_items)
    at = ("--store", store.uri)
    keys_of_puts = ["a", "b c d e f g h", "", "i", "j k l m n o p q r s t u v w x y", "", "z"]
    for number, keys in enumerate([*keys_of_puts, "other files", ""]):
        if keys == "other files":
            commitlake("settings", *at, "set", "maxIndexNum=12")
        rows = [
            {"topic": "T", "body": "b" * 400, "keys": keys, "unique_key": f"{number}{row}"}
            for row in range(3)
        ]
        source = write_jsonl(tmp_path / f"{number}.jsonl", rows)
        assert commitlake("put_messages", *at, "--input", source, "--now", START_MS + number).exit_status == 0
        assert commitlake("export_store", *at, "--to", tmp_path / "again").exit_status == 0
        assert commitlake("export_store", *at, "--to", tmp_path / f"fresh-{number}").exit_status == 0
        again, fresh = (
            {path.name: path.read_bytes() for path in (tmp_path / name / "index").iterdir()}
            for name in ("again", f"fresh-{number}")
        )
        assert again == fresh
        notes = [json.loads((tmp_path / name / NOTE).read_text()) for name in ("again", f"fresh-{number}")]
        assert notes[0] == notes[1]
    later, whole = read[::2], read[1::2]
    assert whole == [0] * len(whole)
    assert later[len(keys_of_puts)] == 0
    # A file is of eleven items, about as many as a segment has.
    assert later[-1] >= read_log_offsets(store.snapshot()).next_offset - 4 * 2048


@pytest.mark.slow
def test_killed_incremental_export_resumes(
    commitlake: Callable[..., JobRun], new_store: Callable[..., StoreTables], tmp_path: Path
) -> None:
    store = new_store(**SMALL_FILES)
    at, export, whole = ("--store", store.uri), tmp_path / "export", tmp_path / "whole"
    for name in ("first", "second"):
        rows = [{"topic": "T", "queue_id": row % 2, "body": f"{name}{row}" * 9} for row in range(20)]
        commitlake("put_messages", *at, "--input", write_jsonl(tmp_path / f"{name}.jsonl", rows))
        if name == "first":
            assert commitlake("export_store", *at, "--to", export).exit_status == 0

    def die(*_: object) -> None:
        """Move the export out of reach of any clean-up, so that it stays as a kill would leave it."""
        export.rename(tmp_path / "killed")
        raise SystemExit(9)

    with patch(f"{EXPORT_MODULE}.write_queues", die):
        assert commitlake("export_store", *at, "--to", export).exit_status == 9
    (tmp_path / "killed").rename(export)
    assert (export / "abort").exists()
    assert commitlake("export_store", *at, "--to", export).exit_status == 0
    assert commitlake("export_store", *at, "--to", whole).exit_status == 0
    for name in ("commitlog", "consumequeue", "index"):
        assert files_of(export / name) == files_of(whole / name), name


@pytest.mark.slow
def test_export_is_kept_if_its_last_record_became_a_hole(
    commitlake: Callable[..., JobRun], store: StoreTables, tmp_path: Path
) -> None:
    at, to = ("--store", store.uri), ("--to", tmp_path / "export")
    for name in ("first", "second"):
        rows = [{"topic": "T", "queue_id": 0, "body": name}]
        commitlake("put_messages", *at, "--input", write_jsonl(tmp_path / f"{name}.jsonl", rows))
    assert commitlake("export_store", *at, *to).exit_status == 0
    log = files_of(tmp_path / "export" / "commitlog")
    lose_data("commitlog", -1)(Path(store.uri))
    forget_logs(store.spark)
    assert commitlake("validate", *at, "--cut-damaged").exit_status == 0
    again = commitlake("export_store", *at, *to)
    assert (again.exit_status, again.result["messages"]) == (0, 0), again.stderr
    assert files_of(tmp_path / "export" / "commitlog") == log
