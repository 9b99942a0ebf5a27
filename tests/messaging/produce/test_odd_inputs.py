"""Inputs that would lose rows, or that cannot be put, get a clear error."""

from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import commitlake.pipelines.storage.store.commit as committing
from commitlake.pipelines.messaging.inputs.files import InputFile
from commitlake.pipelines.messaging.inputs.messages import SHORT_BYTES, MessageInput
from tests.conftest import write_jsonl
from tests.harness import START_MS, StoreHarness


@pytest.mark.parametrize("text", [
    '{"topic":"T","body":"1"}{"topic":"T","body":"2"}\n',
    '{"topic":"T","body":"1"}\r{"topic":"T","body":"2"}\r',
])  # fmt: skip
def test_objects_without_a_newline_between_them_are_all_put(
    harness: Callable[..., StoreHarness], text: str
) -> None:
    one = harness()
    done = one.put_text("a.jsonl", text)
    assert (done.exit_status, one.bodies()) == (0, ["1", "2"]), done


@pytest.mark.parametrize("text", [
    '{"topic":"T","body":"1"} trailing\n',
    '{"topic":"T","body":"1"}{"topic":"T","body":"2"}\n{"topic":"T","body":"3"}\n',
])  # fmt: skip
def test_text_after_the_object_of_a_line_is_rejected(harness: Callable[..., StoreHarness], text: str) -> None:
    one = harness()
    done = one.put_text("a.jsonl", text)
    assert (done.exit_status, done.result["error_code"], one.rows()) == (2, "INVALID_ROWS", []), done


def test_concurrent_puts_of_different_content_under_one_batch_id(
    harness: Callable[..., StoreHarness],
) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"})
    x = one.input({"topic": "T", "body": "x1"}, {"topic": "T", "body": "x2"})
    y = one.input({"topic": "T", "body": "y1"}, {"topic": "T", "body": "y2"})
    real, others = committing.under_lock, []

    def other_first(spark, uri, act):
        if not others:
            others.append(None)
            others[0] = one.run("put_messages", START_MS + 1, "--input", y, "--batch-id", "orders")
        return real(spark, uri, act)

    with mock.patch.object(committing, "under_lock", other_first):
        done = one.run("put_messages", START_MS + 1, "--input", x, "--batch-id", "orders")
    assert others[0].exit_status == 0
    assert (done.exit_status, done.result["error_code"]) == (2, "BATCH_ID_REUSED"), done
    assert one.bodies() == ["b", "y1", "y2"]


def test_unclosed_quote_does_not_swallow_rows(harness: Callable[..., StoreHarness]) -> None:
    one = harness()
    done = one.put_text("a.csv", 'topic,body\nT,"unclosed\nT,2\nT,3\n', format="csv")
    assert done.exit_status == 2, (done.result, one.bodies())


@pytest.mark.slow
def test_file_name_with_a_colon_is_rejected(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    """Hadoop cannot read such a local file. A colon in a directory name is fine."""
    one, source = harness(), tmp_path / "at 10:00" / "part:1"
    source.mkdir(parents=True)
    write_jsonl(source / "a.jsonl", [{"topic": "T", "body": "a"}])
    named = write_jsonl(source / "events-10:00.jsonl", [{"topic": "T", "body": "b"}])
    for path, name in ((named, named.name), (source.parent, f"part:1/{named.name}")):
        done = one.run("put_messages", START_MS, "--input", path)
        assert done.exit_status == 2, done.stderr
        assert done.result["error_code"] == "INPUT_NAME_UNSUPPORTED"
        assert name in done.stderr
    assert one.rows() == []
    named.rename(source / "b.jsonl")
    (source / "c.jsonl").symlink_to(source / "b.jsonl")
    assert one.job("put_messages", START_MS, "--input", source.parent).result["appended"] == 3
    assert one.bodies() == ["a", "b", "b"]


@pytest.mark.parametrize("now", [-5, -(10**12), 10**18, 2**63])
def test_out_of_range_clock_is_rejected(harness: Callable[..., StoreHarness], now: int) -> None:
    one = harness()
    done = one.run("put_messages", now, "--input", one.input({"topic": "T", "body": "b"}))
    assert (done.exit_status, done.result["error_code"], one.rows()) == (2, "INVALID_TIME", []), done


def test_batch_larger_than_a_segment_is_put_only_if_split(harness: Callable[..., StoreHarness]) -> None:
    one = harness(mappedFileSizeCommitLog="1000")
    path = one.input(*[{"topic": "T", "body": "b" * 300, "batch": "k"} for _ in range(4)])
    refused = one.job("put_messages", START_MS, "--input", path, exit_status=2)
    assert (refused.result["error_code"], one.rows()) == ("INVALID_ROWS", [])
    one.job("put_messages", START_MS, "--input", path, "--split-batches")
    assert one.bodies() == ["b" * 300] * 4


def test_unwritable_result_path_is_reported(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    one = harness()
    recorded: list[str] = []
    monkeypatch.setattr(
        "commitlake.jobs.launch.job.record_run", lambda _, __, line: recorded.append(line["status"])
    )
    done = one.run(
        "put_messages",
        START_MS,
        "--input",
        one.input({"topic": "T", "body": "b"}),
        "--result-path",
        one.directory,
    )
    assert (done.exit_status, done.result["status"], done.result["appended"]) == (1, "failed", 1)
    assert recorded == ["failed"]


def test_invalid_parquet_is_rejected(harness: Callable[..., StoreHarness]) -> None:
    one = harness()
    done = one.put_text("a.parquet", '{"topic":"T"}\n', format="parquet")
    assert done.exit_status == 2, done.stderr
    assert "cannot be read as parquet" in done.stderr
    path = one.directory / "b.parquet"
    pq.write_table(pa.table({"topic": ["T"], "Topic": ["U"], "body": ["x"]}), path)
    done = one.run("put_messages", START_MS, "--input", path, "--format", "parquet")
    assert done.exit_status == 2, done.stderr


@pytest.mark.quick
@pytest.mark.parametrize(
    ("format", "name", "size_bytes", "is_short"),
    [
        ("jsonl", "a.jsonl", 1_000, True),
        ("csv", "a.csv", SHORT_BYTES, True),
        ("jsonl", "a.jsonl", SHORT_BYTES + 1, False),
        ("jsonl", "a.jsonl.gz", 1_000, False),  # may unpack to any number of rows
        ("parquet", "a.parquet", 1_000, False),
        ("delta", "part-0.parquet", 0, False),  # its sizes are not frozen
    ],
)
def test_only_plain_text_has_a_row_estimate(format: str, name: str, size_bytes: int, is_short: bool) -> None:
    """Their projected rows are collected on the driver."""
    file = InputFile(name, name, name, size_bytes, 0)
    assert MessageInput("in", format, (file,), frozenset(), {}).is_short == is_short
