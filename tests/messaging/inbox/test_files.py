"""Which files of an inbox are put, in which order, and how they are read. These tests need no Spark session."""

import errno
import json
import os
import time

import pytest

from commitlake import BadInput, Producer
from commitlake.pipelines.messaging.inbox import listing, operation, reading
from commitlake.pipelines.messaging.inbox.batch import ClaimedBatch
from commitlake.pipelines.messaging.inbox.listing import InboxFile, ready_files, tidy_other_files
from tests.harness import START_MS
from tests.messaging.inbox.drains import drop, left_in, ready_names
from tests.prerequisites import needs_linux
from tests.races import killed_at


def test_numbers_order_a_producer_and_times_merge_producers(inbox):
    for name, second in (("a-9", 3), ("a-10", 1), ("a-11", 5), ("b-1", 2), ("other", 4)):
        drop(inbox, f"{name}.jsonl", {"body": "b"}, START_MS + second * 1_000)
    assert ready_names(inbox) == [f"{name}.jsonl" for name in ("b-1", "a-9", "a-10", "other", "a-11")]


def test_listing_that_races_with_renames_leaves_no_gap(inbox):
    for number in (1, 2, 3, 5):
        drop(inbox, f"a-{number}.jsonl", {"body": "b"}, START_MS + number)
    # The first listing has missed 2, and the second misses 4.
    files = ready_files(inbox, ["a-3.jsonl", "a-1.jsonl"], pytest.fail)
    assert [file.name for file in files] == ["a-1.jsonl", "a-2.jsonl", "a-3.jsonl"]


def test_process_does_not_overtake_an_earlier_one_that_the_listing_missed(inbox):
    drop(inbox, "earlier-1.jsonl", {"body": "b"}, START_MS)
    drop(inbox, "later-1.jsonl", {"body": "b"}, START_MS + 1)
    assert list(ready_files(inbox, ["later-1.jsonl"], pytest.fail)) == []
    assert ready_names(inbox) == ["earlier-1.jsonl", "later-1.jsonl"]


def test_other_files_stay_and_old_ones_are_reported(inbox):
    old = [".a.jsonl", "_SUCCESS", "a.csv", "a.jsonl.tmp", ".commitlake-0123456789abcdef.tmp"]
    for name in old:
        drop(inbox, name, "text", START_MS)
    recent = ["tmpx1y2", ".commitlake-fedcba9876543210.tmp"]
    for name in recent:
        drop(inbox, name, "text", int(time.time() + 3_600) * 1_000)
    warnings = []
    tidy_other_files(inbox, left_in(inbox), lambda text, _: warnings.append(text))
    assert ready_names(inbox) == []
    assert left_in(inbox) == sorted(old[:-1] + recent)
    assert [[name for name in old if f"/{name}" in text] for text in warnings] == [["a.csv"], ["a.jsonl.tmp"]]


@needs_linux
def test_open_file_holds_up_only_its_producer(inbox):
    drop(inbox, "a-2.jsonl", {"body": "b"})
    drop(inbox, "b-1.jsonl", {"body": "b"})
    with (inbox / "a-1.jsonl").open("w") as writer:
        print('{"topic": "T", "body": "b"}', file=writer, flush=True)
        os.utime(writer.fileno(), (1, 1))
        warnings = []
        files = ready_files(inbox, left_in(inbox), lambda text, _: warnings.append(text))
        assert ([file.name for file in files], len(warnings)) == (["b-1.jsonl"], 1)
    assert sorted(ready_names(inbox)) == ["a-1.jsonl", "a-2.jsonl", "b-1.jsonl"]


def test_without_leases_a_recent_file_needs_an_end(inbox, monkeypatch):
    monkeypatch.setattr(listing, "_is_open_for_writing", lambda _: None)
    monkeypatch.setattr("time.time", lambda: START_MS / 1_000)
    for name, content in (("empty", ""), ("cut", '{"topic": "T'), ("whole", '{"topic": "T"}')):
        drop(inbox, f"{name}.jsonl", content, START_MS)
    drop(inbox, "old.jsonl", '{"topic": "T', START_MS - 61_000)
    assert ready_names(inbox) == ["old.jsonl", "whole.jsonl"]


@pytest.mark.parametrize(
    ("sizes", "taken", "has_more"),
    [
        ([], 0, False),
        ([1, 1, 1], 3, False),
        ([1, 1, 1, 1], 3, True),
        ([6, 4, 1], 2, True),
        ([11, 1], 1, True),
    ],
)
def test_batch_is_bounded(monkeypatch, sizes, taken, has_more):
    monkeypatch.setattr(operation, "MAX_FILES", 3)
    monkeypatch.setattr(operation, "MAX_BYTES", 10)
    files = [InboxFile(f"{number}.jsonl", size, 0) for number, size in enumerate(sizes)]
    assert operation.first_batch(files) == (files[:taken], has_more)


def read(inbox, content):
    path = drop(inbox, "a.jsonl", content)
    return reading.read_lines(inbox, InboxFile(path.name, path.stat().st_size, START_MS * 1_000_000)).content


MESSAGE = {"topic": "T", "body": "é\u2028"}
LINE = json.dumps(MESSAGE, ensure_ascii=False)


@pytest.mark.parametrize(
    "content",
    [
        f"{LINE}\n{LINE}",
        f"\ufeff{LINE}\r\n\r\n {LINE}\r\n",
        f"{LINE}\n{LINE}\n".encode("utf-16"),
        json.dumps([MESSAGE] * 2),
        json.dumps(MESSAGE, indent=2) * 2,
    ],
    ids=["no last newline", "Windows", "UTF-16", "array", "pretty"],
)
def test_natural_layouts_become_lines(inbox, content):
    assert (
        list(map(json.loads, read(inbox, content).splitlines()))
        == [{**MESSAGE, "born_timestamp": START_MS}] * 2
    )


def test_lines_of_a_producer_are_unchanged(inbox):
    Producer(inbox).send("T", "b")
    content = (inbox / left_in(inbox)[0]).read_bytes()
    assert read(inbox, content) == content


@pytest.mark.parametrize(
    ("content", "code"),
    [
        (f'{LINE}\n{{"topic": "T', "INPUT_MALFORMED"),
        ("topic,body\nT,b\n", "INPUT_MALFORMED"),
        (b"\x1f\x8b\x08\xff\xfe", "INPUT_MALFORMED"),
        ("7\n", "INPUT_MALFORMED"),
        ("{}\n", "INPUT_MALFORMED"),
        (f'{LINE}\n{{"body": {"[" * 40_000}\n', "INPUT_MALFORMED"),
        ({"bdoy": "b"}, "INPUT_UNKNOWN_COLUMN"),
        ({"body": "b", "arrival": 1}, "INPUT_UNKNOWN_COLUMN"),
        ({"body": "b" * 50_000}, "INPUT_LIMIT_EXCEEDED"),
    ],
    ids=lambda value: ascii(value)[:30],
)
def test_file_that_could_fail_the_put_is_refused(inbox, monkeypatch, content, code):
    monkeypatch.setattr(reading, "MAX_FILE_BYTES", 50_000)
    with pytest.raises(BadInput) as raised:
        read(inbox, content)
    assert raised.value.code == code


def test_interrupted_deletion_leaves_no_batch_to_put_again(inbox, monkeypatch):
    batch = ClaimedBatch(inbox)
    batch.directory.mkdir()
    for number in range(3):
        drop(batch.directory, f"a-{number}.jsonl", {"body": "b"})
    with killed_at(monkeypatch, os, "unlink"), pytest.raises(SystemExit):
        batch.delete()
    assert left_in(inbox) == ["_done"]
    batch.finish_deletion()
    assert left_in(inbox) == []


def test_unreadable_batch_is_not_taken_for_absent(inbox, monkeypatch):
    def stale(*_, **__):
        raise OSError(errno.ESTALE, "Stale file handle")

    batch = ClaimedBatch(inbox)
    assert not batch.exists()
    batch.directory.mkdir()
    assert batch.exists()
    with monkeypatch.context() as during:
        during.setattr(os, "stat", stale)
        with pytest.raises(OSError, match="Stale"):
            batch.exists()


def test_quarantine_keeps_files_of_the_same_name(inbox):
    batch = ClaimedBatch(inbox)
    batch.directory.mkdir()
    for content in "12":
        drop(batch.directory, "a.jsonl", content)
        batch.quarantine("a.jsonl", f"reason {content}")
    assert sorted(path.read_text() for path in inbox.glob("_quarantine/*/*")) == [
        "1",
        "2",
        "reason 1\n",
        "reason 2\n",
    ]
