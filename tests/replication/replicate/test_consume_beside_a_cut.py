"""A group that consumes during a truncation commits no truncated offset, because new messages reuse those offsets."""

import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.messaging.consume.listeners.batch_job import BatchJob
from commitlake.pipelines.messaging.produce import put
from commitlake.pipelines.replication.replicate import truncate
from commitlake.pipelines.storage.store import commit
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS, CUTS, IN_FLIGHT
from tests.harness import START_MS, StoreHarness
from tests.messaging.consume.listeners import Listeners
from tests.replication.replicate.conftest import Split
from tests.replication.replicate.test_replicate import replicate
from tests.storage.store.test_planned import has_every_row_twice, written

pytestmark = pytest.mark.slow


def during_consume(monkeypatch: pytest.MonkeyPatch, do: Callable[[], object]) -> None:
    """Call this once, after the next batch is delivered and before its offsets are committed."""
    call = BatchJob.deliver

    def then_do(*arguments: Any) -> Any:
        outcomes = call(*arguments)
        monkeypatch.setattr(BatchJob, "deliver", call)
        do()
        return outcomes

    monkeypatch.setattr(BatchJob, "deliver", then_do)


@pytest.mark.parametrize(
    "is_recorded", [False, True], ids=["not recorded", "recorded by a run that was killed"]
)
@pytest.mark.parametrize("options", [(), ("--orderly",)])
def test_consumer_racing_a_truncation_commits_no_truncated_offset(
    split: Split, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_recorded: bool, options: tuple[str, ...]
) -> None:
    old, new = split
    old.job("dispatch", START_MS)
    listeners = Listeners(tmp_path, monkeypatch)
    consume = ("--group", "g", "--topic", "T", *options, "--listener")
    old.job("consume", START_MS, *consume, listeners.name("accept"), "--max-messages", 2)
    assert len(listeners.handed()) == 2
    if is_recorded:
        with monkeypatch.context() as killed:
            killed.setattr(truncate, "_plan_bounds", lambda *_: sys.exit(9))
            replicate(old.store.uri, new.store.uri, exit_status=9)
    during_consume(monkeypatch, lambda: replicate(old.store.uri, new.store.uri))
    # In order, the group waits at a message of the old master's.
    listener = listeners.name("never" if options else "accept")
    assert "truncated while group g" in old.job("consume", START_MS, *consume, listener, exit_status=1).stderr
    assert "old-0" in [row[3] for row in listeners.handed()]
    assert old.store.in_flight.isEmpty()
    old.job("dispatch", START_MS)
    old.job("consume", START_MS + 60_000, *consume, listeners.name("accept"))
    assert [(row[3], row[4]) for row in listeners.handed()] == [("new-0", 0), ("new-1", 0), ("new-2", 0)]


def test_broadcasting_client_racing_a_truncation_commits_no_truncated_offset(
    split: Split, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = split
    old.job("dispatch", START_MS)
    listeners = Listeners(tmp_path, monkeypatch)
    offsets = tmp_path / "offsets.json"
    client = ("--model", "broadcasting", "--client-id", "c", "--offsets-file", offsets)
    consume = (
        "consume",
        START_MS,
        "--group",
        "g",
        "--topic",
        "T",
        *client,
        "--listener",
        listeners.name("accept"),
    )
    during_consume(monkeypatch, lambda: replicate(old.store.uri, new.store.uri))
    assert "truncated while group g" in old.job(*consume, exit_status=1).stderr
    assert not offsets.exists()
    assert len(listeners.handed()) == 4
    old.job("dispatch", START_MS)
    old.job(*consume)
    assert [row[3] for row in listeners.handed()] == ["both-0", "both-1", "new-0", "new-1", "new-2"]


@pytest.mark.parametrize(
    ("options", "has_read"), [((), True), (("--orderly",), True), ((), False)], ids=["", "orderly", "first"]
)
def test_commit_planned_before_a_truncation_records_no_truncated_offset(
    split: Split, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...], has_read: bool
) -> None:
    old, new = split
    old.job("dispatch", START_MS)
    listeners = Listeners(tmp_path, monkeypatch)
    consume = ("--group", "g", "--topic", "T", *options, "--listener")
    # The group has read all that stays, so its recorded offsets are right after the truncation too.
    if has_read:
        old.job("consume", START_MS, *consume, listeners.name("accept"), "--max-messages", 2)
        assert len(listeners.handed()) == 2
    held = IN_FLIGHT if options else CONSUMER_OFFSETS
    write = commit._write

    def after_truncation(store: StoreTables, writes: Sequence[Write], committed: commit.CommitResult) -> None:
        if any(each.table is held for each in writes):
            monkeypatch.setattr(commit, "_write", write)
            replicate(old.store.uri, new.store.uri)
        write(store, writes, committed)

    monkeypatch.setattr(commit, "_write", after_truncation)
    # In order, the group waits at a message of the old master's.
    listener = listeners.name("never" if options else "accept")
    assert "truncated while group g" in old.job("consume", START_MS, *consume, listener, exit_status=1).stderr
    assert commit._write is write
    assert "old-0" in [row[3] for row in listeners.handed()]
    assert old.store.in_flight.isEmpty()
    old.job("dispatch", START_MS)
    old.job("consume", START_MS + 60_000, *consume, listeners.name("accept"))
    both = [] if has_read else ["both-0", "both-1"]
    assert [row[3] for row in listeners.handed()] == [*both, "new-0", "new-1", "new-2"]


def test_truncation_beyond_the_consumed_range_changes_nothing(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"})
    one.job("dispatch", START_MS)
    listeners = Listeners(tmp_path, monkeypatch)

    def set_aside() -> None:
        with monkeypatch.context() as patched:
            written(patched, put.Put, "log_rows", has_every_row_twice)
            twice = one.input({"topic": "T", "body": "twice"})
            assert one.run("put_messages", START_MS, "--input", twice).exit_status == 1
        one.job("validate", START_MS, "--repair")

    during_consume(monkeypatch, set_aside)
    consume = ("consume", START_MS, "--group", "g", "--topic", "T", "--listener", listeners.name("accept"))
    one.job(*consume)
    assert one.store.cuts.count() == 1
    one.job(*consume)
    assert len(listeners.handed()) == 1


def test_group_consumes_after_the_cuts_table_is_lost(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"})
    one.job("dispatch", START_MS)
    shutil.rmtree(one.store.path(CUTS))
    listeners = Listeners(tmp_path, monkeypatch)
    one.job("consume", START_MS, "--group", "g", "--topic", "T", "--listener", listeners.name("accept"))
    assert len(listeners.handed()) == 1
