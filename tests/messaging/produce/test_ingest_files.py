"""Incremental ingestion of a landing directory."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.messaging.inputs.files import InputFile, files_at, input_digest, list_input
from commitlake.pipelines.messaging.produce.fingerprints import fingerprints, scanned_checksums
from commitlake.pipelines.messaging.produce.legacy_batches import legacy_file_batches
from commitlake.pipelines.storage.log.ingestions import JournalBatch, input_name, name_range
from commitlake.schemas import COMMITLOG, INGESTIONS
from tests.conftest import write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.messaging.produce.conftest import CrashAfter
from tests.messaging.produce.puts import expire_first_segment, put, put_error, put_without_journal
from tests.races import in_threads


@pytest.fixture
def landing(tmp_path: Path) -> Path:
    directory = tmp_path / "landing zone"
    directory.mkdir()
    return directory


def arrive(landing: Path, *names: str) -> None:
    for name in names:
        write_jsonl(landing / f"{name}.jsonl", [{"topic": "T", "body": name}])


def test_only_new_files_are_put(harness: Callable[..., StoreHarness], landing: Path) -> None:
    store = harness()
    assert put(store, landing) == (0, 0)
    arrive(landing, "b", "c")
    assert put(store, landing) == (2, 0)
    arrive(landing, "a")
    assert put(store, landing) == (1, 2)
    assert put(store, landing / "c.jsonl") == (0, 1)
    assert store.bodies() == ["b", "c", "a"]


@pytest.mark.slow
@pytest.mark.parametrize("columns", [{}, {"batch": "b"}], ids=["single messages", "batches"])
def test_many_small_files_become_few_log_files_in_name_order(
    harness: Callable[..., StoreHarness], landing: Path, columns: dict[str, str]
) -> None:
    store = harness()
    # Spark packs files by size, so the sizes vary against the order of the names.
    bodies = [f"{number:03d}" + "x" * (number % 7) for number in range(100)]
    for body in bodies:
        write_jsonl(landing / f"{body}.jsonl", [{"topic": "T", "body": body, **columns}])
    assert put(store, landing) == (100, 0)
    assert store.bodies() == bodies
    assert store.store.snapshot().file_count(COMMITLOG) <= 20


def test_touched_file_is_skipped_and_changed_file_is_rejected(
    harness: Callable[..., StoreHarness], landing: Path
) -> None:
    store = harness()
    arrive(landing, "a")
    put(store, landing)
    os.utime(landing / "a.jsonl", (1_000, 1_000))
    assert put(store, landing) == (0, 1)
    for body in ("z", "longer"):
        write_jsonl(landing / "a.jsonl", [{"topic": "T", "body": body}])
        assert put_error(store, landing) == "INGESTED_FILE_CHANGED"
    assert put(store, landing, batch_id="corrected") == (1, 0)
    assert store.bodies() == ["a", "longer"]


@pytest.mark.slow
def test_only_committed_files_of_a_streaming_sink_are_put(
    harness: Callable[..., StoreHarness], landing: Path, tmp_path: Path
) -> None:
    store, sink = harness(), tmp_path / "sinks" / "my sink"
    spark = store.store.spark

    def stream(name: str) -> None:
        arrive(landing, name)
        writer = spark.readStream.json(str(landing), "topic string, body string").writeStream.trigger(
            availableNow=True
        )
        writer.start(
            str(sink), "parquet", partitionBy="topic", checkpointLocation=str(tmp_path / "checkpoint")
        ).awaitTermination()

    stream("a")
    (written,) = sink.rglob("part-*")
    shutil.copy(written, written.with_name("part-00000-failed-attempt.parquet"))
    written.with_name("part-00001-in-progress.parquet").write_bytes(b"PAR1")
    moved = shutil.copytree(sink, tmp_path / "day=1")
    for path in (sink.parent, written.parent, sink / "*" / "*.parquet", moved):
        assert [Path(file.name).name for file in list_input(spark, path).files] == [written.name]
    (moved / "_spark_metadata" / "0").unlink()
    assert list_input(spark, moved).files == ()
    assert put(store, sink) == (1, 0)
    stream("b")
    assert put(store, sink) == (1, 1)
    assert store.bodies() == ["a", "b"]


@pytest.mark.slow
def test_interrupted_batch_resumes_before_new_files(
    harness: Callable[..., StoreHarness], landing: Path, crash_after: CrashAfter
) -> None:
    store = harness()
    arrive(landing, "b", "c")
    with crash_after(1):
        put(store, [landing / "c.jsonl", landing / "b.jsonl"])
    assert put_error(store, landing / "b.jsonl") == "BATCH_NOT_RESUMABLE"
    arrive(landing, "a")
    os.utime(landing / "b.jsonl", (1_000, 1_000))
    assert put(store, landing) == (2, 1)
    assert store.bodies() == ["c", "b", "a"]


@pytest.mark.slow
def test_batch_without_appends_is_abandoned_if_a_file_disappears(
    harness: Callable[..., StoreHarness], landing: Path, crash_after: CrashAfter
) -> None:
    store = harness()
    arrive(landing, "a", "b")
    with crash_after(0):
        put(store, landing)
    (landing / "a.jsonl").unlink()
    assert put(store, landing) == (1, 0)
    arrive(landing, "a")
    assert put(store, landing, dispatch=True) == (1, 1)
    assert store.bodies() == ["b", "a"]
    store.assert_log_invariants()


@pytest.mark.slow
def test_progress_survives_retention(
    harness: Callable[..., StoreHarness], landing: Path, crash_after: CrashAfter
) -> None:
    store = harness(mappedFileSizeCommitLog=4096)
    arrive(landing, "a", "b")
    with crash_after(1):
        put(store, landing)
    arrive(landing, "c")
    put(store, landing / "c.jsonl")
    expire_first_segment(store)
    assert put(store, landing) == (1, 2)
    assert put(store, landing) == (0, 3)
    assert [bytes(row.body) for row in store.rows() if row.topic == "T"] == [b"b"]


@pytest.mark.slow
def test_files_lost_in_a_failover_are_put_again(harness: Callable[..., StoreHarness], landing: Path) -> None:
    store = harness()
    arrive(landing, "a")
    put(store, landing)
    lagging = store.copied("lagging")
    for name in "bcde":
        arrive(landing, name)
        put(store, landing)
    shutil.copytree(store.store.path(INGESTIONS), lagging.store.path(INGESTIONS), dirs_exist_ok=True)
    assert put(lagging, landing) == (4, 1)
    assert lagging.bodies() == list("abcde")


@pytest.mark.slow
def test_concurrent_puts_ingest_each_file_once(harness: Callable[..., StoreHarness], landing: Path) -> None:
    store = harness()
    arrive(landing, "a", "b")
    reverse = [landing / "b.jsonl", landing / "a.jsonl"]
    results = in_threads(lambda: put(store, landing), lambda: put(store, reverse))
    assert sorted(results) == [(0, 2), (2, 0)]
    assert sorted(store.bodies()) == ["a", "b"]


@pytest.mark.slow
def test_files_put_before_the_journal_are_not_repeated(
    harness: Callable[..., StoreHarness], landing: Path
) -> None:
    store = harness()
    arrive(landing, "b", "c")
    put_without_journal(store, landing)
    store.put(START_MS, {"topic": "T", "body": "unrelated"})
    arrive(landing, "a")
    assert put(store, landing) == (1, 2)
    assert put(store, landing) == (0, 3)
    assert store.bodies() == ["b", "c", "unrelated", "a"]


def test_legacy_batches_match_single_files_and_subdirectories() -> None:
    files = [InputFile(name, f"file:///{name}", name, 1, 5) for name in ("a", "day/1", "day/2", "y", "z")]
    digests = [input_digest("csv", None, batch) for batch in (files[1:3], files[4:])]
    matched = legacy_file_batches(files, files, {digest: JournalBatch(digest, 1) for digest in digests})
    assert [batch_files for _, batch_files in matched] == [files[1:3], files[4:]]


@pytest.mark.parametrize("requested", ["", "topic=M"])
def test_journal_lookup_covers_other_topic_overrides(requested: str) -> None:
    uris = ("file:///a", "file:///a!")
    first, last = name_range([input_name(uri, requested) for uri in uris])
    assert all(
        first <= input_name(uri, other) <= last for uri in uris for other in ("", "topic=A", "topic=z")
    )


def test_executors_and_driver_compute_the_same_checksums(spark: SparkSession, landing: Path) -> None:
    arrive(landing, "a", "b%20#")
    files = files_at(spark, str(landing))
    scanned = scanned_checksums(spark, files)
    assert [scanned[file.uri] for file in files] == fingerprints(spark, files)
    assert len(set(scanned.values())) == 2


@pytest.mark.slow
def test_counts_are_of_this_runs_messages(harness, landing):
    store = harness()

    def put_after(name, *rows, options=()):
        path = write_jsonl(landing / f"{name}.jsonl", list(rows)) if rows else landing / f"{name}.jsonl"
        source = ("--input", path, *options) if options else ("--input", landing)
        run = store.commitlake("put_messages", "--store", store.store.uri, *source, "--on-bad", "quarantine")
        assert (run.exit_status, "Nothing new" in run.stderr) == (0, False), run.stderr
        return run.result["appended"], run.result["rejected"], "await" in run.stderr

    timed, invalid = {"topic": "T", "body": "a", "unique_key": "k", "delay_ms": 86_400_000}, {"topic": "T"}
    assert put_after("a", timed, invalid) == (1, 1, True)
    assert put_after("b", {"topic": "T", "cancel_unique_key": "k"}) == (0, 0, False)
    assert put_after("c", timed, invalid, invalid, options=("--batch-id", "c")) == (1, 2, True)
    assert put_after("c", options=("--batch-id", "c")) == (0, 0, False)


@pytest.mark.slow
def test_advice_for_two_encodings_garbles_neither_file(harness, landing):
    store = harness()
    for encoding in ("cp1252", "utf-8"):
        (landing / f"{encoding}.csv").write_text("topic,body\nT,Zürich\n", encoding)
    refused = store.job("put_messages", START_MS, "--input", landing, exit_status=2)
    advice = " ".join(refused.stderr.split())
    assert [part in advice for part in ("cp1252.csv", "every file", "--input FILE --encoding NAME")] == [
        True
    ] * 3
    assert put(store, landing / "cp1252.csv", encoding="cp1252") == (1, 0)
    assert put(store, landing) == (1, 1)
    assert store.bodies() == ["Zürich"] * 2
