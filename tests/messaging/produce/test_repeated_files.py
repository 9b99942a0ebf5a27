"""A renamed file is skipped, a rewritten directory is refused, and an equal delivery is put."""

import os
import shutil
import uuid
from dataclasses import replace

import pytest

from commitlake.pipelines.messaging.inputs.files import InputFile
from commitlake.pipelines.messaging.produce import fingerprints, renamed_files
from commitlake.pipelines.messaging.produce.renamed_files import Kinship, kinship
from commitlake.pipelines.messaging.produce.rewritten_files import is_rewrite
from commitlake.pipelines.messaging.produce.stored_rows import Overlap
from commitlake.pipelines.storage.log.ingestions import FILE, JournalInput
from tests.conftest import write_jsonl
from tests.messaging.produce.puts import expire_first_segment, put, put_error, put_without_journal
from tests.messaging.produce.test_ingest_files import arrive


@pytest.fixture
def landing(tmp_path):
    directory = tmp_path / "landing zone"
    directory.mkdir()
    return directory


def overwrite(directory, *bodies, **columns):
    """Replace a directory's files as Spark does, with one file per body."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    job = uuid.uuid4()
    for index, body in enumerate(bodies):
        write_jsonl(directory / f"part-{index:05}-{job}-c000.json", [{"topic": "T", "body": body, **columns}])


@pytest.mark.parametrize(
    ("root", "changes", "expected"),
    [
        ("file:", {}, Kinship.RENAMED),
        ("file:", {"version": None}, Kinship.RENAMED),
        ("file:", {"version": 8}, Kinship.UNCERTAIN),
        ("file:", {"modified_ms": 1_002}, Kinship.UNRELATED),
        ("file:", {"fingerprint": "crc32:2"}, Kinship.UNRELATED),
        ("hdfs://nn", {"name": "hdfs://other/a"}, Kinship.UNRELATED),
        ("s3a://bucket", {"modified_ms": 9_000}, Kinship.UNCERTAIN),
        ("s3a://bucket", {"fingerprint": "crc32:2"}, Kinship.UNRELATED),
    ],
)
def test_kinship(root, changes, expected):
    file = InputFile("b", f"{root}/b", f"{root}/b", 5, 1_001)
    new = JournalInput(FILE, file.uri, None, 5, 1_001, "crc32:1", version=7)
    assert kinship(file, new, replace(new, **{"name": f"{root}/a", **changes})) is expected


@pytest.mark.parametrize(
    ("given", "stored", "shared", "gone_messages", "expected"),
    [
        pytest.param(3, 2, 2, 2, True, id="a late row"),
        pytest.param(100, 2, 2, 2, True, id="many late rows"),
        pytest.param(100, 100, 99, 100, True, id="a corrected row"),
        pytest.param(99, 100, 99, 100, True, id="a dropped row"),
        pytest.param(10, 100, 10, 100, True, id="most rows dropped"),
        pytest.param(100, 10, 10, 100, True, id="most rows expired"),
        pytest.param(5, 100, 2, 2, True, id="a batch of several directories"),
        pytest.param(100, 100, 1, 100, False, id="a heartbeat"),
        pytest.param(100, 1, 1, 60, False, id="only heartbeats before"),
        pytest.param(1, 100, 1, 100, False, id="only a heartbeat after"),
        pytest.param(100, 100, 5, 100, False, id="heartbeats of five hosts"),
    ],
)
def test_rewrite_shares_most_of_the_smaller_output(given, stored, shared, gone_messages, expected):
    assert is_rewrite(Overlap(given, stored, shared), gone_messages) is expected


@pytest.mark.slow
@pytest.mark.parametrize("has_inode", [True, False], ids=["inode", "entry of an earlier release"])
def test_renamed_file_is_skipped(harness, landing, monkeypatch, has_inode):
    store = harness()
    arrive(landing, "monday")
    with monkeypatch.context() as patch:
        if not has_inode:
            patch.setattr(fingerprints, "inode_of", lambda _: None)
        put(store, landing)
    (landing / "monday.jsonl").rename(landing / "first.jsonl")
    arrive(landing, "friday")
    assert put(store, landing) == (1, 1)
    (landing / "done").mkdir()
    (landing / "first.jsonl").rename(landing / "done" / "first.jsonl")
    assert put(store, landing) == (0, 2)
    assert store.bodies() == ["monday", "friday"]


@pytest.mark.slow
def test_equal_files_of_different_days_are_all_put(harness, landing):
    store = harness()
    arrive(landing, "a")
    os.utime(landing / "a.jsonl", (1_000, 1_000))
    put(store, landing)
    shutil.copy2(landing / "a.jsonl", landing / "b.jsonl")
    assert put(store, landing) == (1, 1)
    shutil.copy(landing / "a.jsonl", landing / "c.jsonl")
    for name in "ab":
        (landing / f"{name}.jsonl").unlink()
    assert put(store, landing) == (1, 0)
    assert store.bodies() == ["a"] * 3


@pytest.mark.slow
def test_file_that_may_be_renamed_or_new_is_refused(harness, landing):
    store = harness()
    arrive(landing, "a")
    put(store, landing)
    shutil.copy2(landing / "a.jsonl", landing / "b.jsonl")
    (landing / "a.jsonl").unlink()
    assert put_error(store, landing) == "INPUT_REWRITTEN"
    assert put(store, landing / "b.jsonl", batch_id="tuesday") == (1, 0)
    assert put(store, landing) == (0, 1)


@pytest.mark.slow
def test_interrupted_batch_resumes_after_a_rename(harness, landing, crash_after):
    store = harness()
    arrive(landing, "a", "b")
    with crash_after(1):
        put(store, landing)
    (landing / "a.jsonl").rename(landing / "z.jsonl")
    assert put(store, landing) == (1, 1)
    assert store.bodies() == ["a", "b"]


@pytest.mark.slow
def test_directory_that_spark_has_overwritten_is_refused(harness, spark, landing):
    store, day = harness(), landing / "2026-03-01"

    def run_task(*bodies):
        rows = spark.createDataFrame([("T", body) for body in bodies], "topic string, body string")
        rows.coalesce(1).write.mode("overwrite").parquet(str(day))

    run_task("a", "b")
    put(store, landing)
    run_task("a", "b", "late")
    assert put_error(store, landing) == "INPUT_REWRITTEN"
    assert store.bodies() == ["a", "b"]
    assert put(store, day, batch_id="all-again") == (3, 0)
    assert put(store, landing) == (0, 3)


@pytest.mark.slow
def test_skipped_rewrite_lets_the_other_files_through(harness, landing):
    store = harness()
    overwrite(landing / "day", "a" * 50, "b" * 50, delay_level=1)
    put(store, landing, compress_over=10)
    overwrite(landing / "day", "a" * 50, "b" * 50, "late", delay_level=1)
    overwrite(landing / "next day", "c")
    assert put(store, landing, skip_change_commits=True) == (1, 0)
    assert put(store, landing) == (0, 1)


@pytest.mark.slow
def test_new_files_are_put_after_ingested_ones_were_moved_away(harness, landing):
    store = harness()
    overwrite(landing / "day", "a")
    put(store, landing)
    overwrite(landing / "day", "b")
    overwrite(landing / "next day", "a")
    assert put(store, landing) == (2, 0)
    assert store.bodies() == ["a", "b", "a"]


@pytest.mark.slow
def test_heartbeat_is_put_and_a_corrected_rerun_is_refused(harness, landing):
    store = harness()
    overwrite(landing, "heartbeat", "a", "b")
    put(store, landing)
    overwrite(landing, "heartbeat", "c", "d", "e")
    assert put(store, landing) == (4, 0)
    overwrite(landing, "heartbeat", "c", "d", "corrected")
    assert put_error(store, landing) == "INPUT_REWRITTEN"
    assert store.bodies() == ["heartbeat", "a", "b", "heartbeat", "c", "d", "e"]


@pytest.mark.slow
def test_new_files_are_put_after_the_earlier_messages_have_expired(harness, landing):
    store = harness(mappedFileSizeCommitLog=4096)
    overwrite(landing, "a", "b")
    put(store, landing)
    expire_first_segment(store)
    overwrite(landing, "c", "d")
    assert put(store, landing) == (2, 0)


@pytest.mark.slow
def test_file_of_a_changed_put_before_the_journal_is_refused(harness, landing):
    store = harness()
    arrive(landing, "a", "b")
    os.utime(landing / "b.jsonl", (1_000, 1_000))
    put_without_journal(store, landing)
    (landing / "a.jsonl").unlink()
    assert put_error(store, landing) == "INPUT_REWRITTEN"


@pytest.mark.slow
def test_topic_override_puts_again_only_into_another_topic(harness, landing):
    store = harness()
    arrive(landing, "a")
    put(store, landing)
    assert put_error(store, landing, topic="T") == "INPUT_ALREADY_PUT"
    assert put(store, landing, topic="U") == (1, 0)
    assert [row.topic for row in store.rows()] == ["T", "U"]


@pytest.mark.slow
def test_empty_outputs_on_an_object_store_are_no_repeats(harness, spark, landing, monkeypatch):
    monkeypatch.setattr(renamed_files, "_KEEP_TIMES", ())
    store, rows = harness(), spark.range(1, numPartitions=1).selectExpr("'T' AS topic", "'a' AS body")
    results = []
    for count in (0, 0, 1):
        rows.limit(count).write.mode("overwrite").parquet(str(landing))
        results.append(put(store, landing))
    assert results == [(0, 0), (0, 0), (1, 0)]


@pytest.mark.slow
def test_file_without_rows_can_be_filled_later(harness, landing, crash_after):
    store = harness()
    for name, rows in (("a", "T,a\n"), ("b", ""), ("c", ""), ("d", "T,d\n")):
        (landing / f"{name}.csv").write_text(f"topic,body\n{rows}")
    with crash_after(1):
        put(store, landing)
    (landing / "b.csv").write_text("topic,body\nT,b\n")
    (landing / "c.csv").unlink()
    assert [put(store, landing) for _ in range(2)] == [(2, 1), (0, 3)]
    assert store.bodies() == ["a", "d", "b"]
    (landing / "b.csv").write_text("topic,body\nT,changed\n")
    assert put_error(store, landing) == "INGESTED_FILE_CHANGED"
