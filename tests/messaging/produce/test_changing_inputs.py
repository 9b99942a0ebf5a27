"""Inputs, topics and settings that change between the counting and writing passes of a put."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.produce import counted_input, put, put_input
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import JobRun, write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.stored import table_rows

Commitlake = Callable[..., JobRun]


def between_the_passes(monkeypatch: pytest.MonkeyPatch, change: Callable[[], object]) -> None:
    """Call `change` once, after counting and before the first append is planned."""
    plan, changes = put.Put.plan, [change]

    def changed(self: put.Put, *arguments: object, **named: object) -> object:
        if changes:
            changes.pop()()
        return plan(self, *arguments, **named)

    monkeypatch.setattr(put.Put, "plan", changed)


def append_line(path: Path) -> None:
    with path.open("a") as file:
        file.write('{"topic": "orders", "body": "late"}\n')


def test_file_that_grows_between_the_passes_is_not_put(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = write_jsonl(tmp_path / "input.jsonl", [{"topic": "orders", "body": str(n)} for n in range(5)])
    between_the_passes(monkeypatch, lambda: append_line(source))
    run = commitlake("put_messages", "--store", store.uri, "--input", source)
    assert run.exit_status == 1, run.stderr
    assert (run.result["error_code"], "input.jsonl" in run.stderr) == ("INPUT_CHANGED", True), run.stderr
    assert len(table_rows(store, "commitlog")) == 0
    again = commitlake("put_messages", "--store", store.uri, "--input", source)
    assert (again.exit_status, again.result["appended"]) == (0, 6), again.stderr


def test_file_that_grows_while_it_is_written_is_not_put(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file grows after the status check, so the extra row fails the writing pass."""
    source = write_jsonl(tmp_path / "input.jsonl", [{"topic": "orders", "body": str(n)} for n in range(5)])
    monkeypatch.setattr(MessageInput, "expect_unchanged", lambda *_: None)
    between_the_passes(monkeypatch, lambda: append_line(source))
    run = commitlake("put_messages", "--store", store.uri, "--input", source)
    assert run.exit_status == 1, run.stderr
    assert "(Range [5, 5 + 1)" in run.stderr, run.stderr
    assert len(table_rows(store, "commitlog")) == 0


def test_deleted_file_fails_even_in_a_lenient_session(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "input"
    source.mkdir()
    for name in ("a", "b", "c"):
        rows = [{"topic": "orders", "body": f"{name}{n}"} for n in range(4)]
        write_jsonl(source / f"{name}.jsonl", rows)
    monkeypatch.setattr(MessageInput, "expect_unchanged", lambda *_: None)
    between_the_passes(monkeypatch, (source / "b.jsonl").unlink)
    for name in ("ignoreMissingFiles", "ignoreCorruptFiles"):
        store.spark.conf.set(f"spark.sql.files.{name}", "true")
    try:
        run = commitlake("put_messages", "--store", store.uri, "--input", source, "--batch-id", "b")
    finally:
        for name in ("ignoreMissingFiles", "ignoreCorruptFiles"):
            store.spark.conf.unset(f"spark.sql.files.{name}")
    assert (run.exit_status, len(table_rows(store, "commitlog"))) == (1, 0), run.stderr


@pytest.mark.parametrize("is_there", [False, True], ids=["made meanwhile", "changed meanwhile"])
def test_queue_count_change_between_passes_triggers_a_recount(
    commitlake: Commitlake,
    store: StoreTables,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_there: bool,
) -> None:
    """Sharding keys depend on the queue count, so counting and writing with different counts would reuse offsets."""

    def topics(*arguments: object) -> None:
        run = commitlake("topics", "--store", store.uri, *arguments)
        assert run.exit_status == 0, run.stderr

    if is_there:
        topics("create", "orders", "--queues", 4)
    rows = [{"topic": "orders", "body": str(n), "sharding_key": f"customer-{n}"} for n in range(20)]
    source = write_jsonl(tmp_path / "input.jsonl", rows)
    count = put_input.count_input
    changes = [("update", "orders", "--queues", 2) if is_there else ("create", "orders", "--queues", 2)]

    def count_and_change(*arguments: Any) -> CountedInput:
        counted = count(*arguments)
        topics(*changes.pop())
        return counted

    monkeypatch.setattr(put_input, "count_input", count_and_change)
    run = commitlake("put_messages", "--store", store.uri, "--input", source)
    assert (run.exit_status, run.result.get("appended")) == (0, 20), run.stderr
    stored = sorted((row.queue_id, row.queue_offset) for row in table_rows(store, "commitlog"))
    by_queue = [sum(queue == queue_id for queue_id, _ in stored) for queue in (0, 1)]
    assert stored == [(queue, offset) for queue in (0, 1) for offset in range(by_queue[queue])]


@pytest.mark.slow
@pytest.mark.parametrize("is_gone", [False, True], ids=["its last row is shorter", "its last row is gone"])
def test_file_shrinking_during_the_write_blocks_the_log(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch, is_gone: bool
) -> None:
    """The file shrinks after the status check. The pass fails, or the commit differs from its plan."""
    store = harness()
    rows = [{"topic": "orders", "queue_id": 0, "body": f"{n} {'x' * 50}"} for n in range(5)]
    source = store.input(*rows)
    monkeypatch.setattr(MessageInput, "expect_unchanged", lambda *_: None)
    left = rows[:-1] if is_gone else [*rows[:-1], rows[-1] | {"body": ""}]
    between_the_passes(monkeypatch, lambda: write_jsonl(source, left))
    run = store.job("put_messages", START_MS, "--input", source, exit_status=1)
    if is_gone:
        assert "4 rows" in run.stderr, run.stderr
        store.job("validate", START_MS, "--suite", "log", "--repair")
    else:
        assert "rows take fewer bytes than were counted" in run.stderr, run.stderr
    assert store.rows() == []
    again = store.job("put_messages", START_MS, "--input", source).result
    assert (again["appended"], again["already"]) == (len(left), 0)
    store.assert_log_invariants()


def cancelled(at_ms: int) -> list[dict[str, Any]]:
    """A timed message, the cancel of it, and one of each topic and queue that may change."""
    timed = {"topic": "T", "deliver_at_ms": at_ms}
    return [
        {**timed, "body": "timed", "unique_key": "k"},
        {**timed, "body": "cancel", "cancel_unique_key": "k"},
        {"topic": "T", "body": "now", "queue_id": 3},
    ]


@pytest.mark.slow
@pytest.mark.parametrize("named", [(), ("--batch-id", "mine")], ids=["by its files", "by a batch id"])
def test_finished_put_is_recognized_after_later_changes(
    harness: Callable[..., StoreHarness], named: tuple[str, ...]
) -> None:
    store = harness()
    source = store.input(*cancelled(START_MS + 10_000))
    assert store.job("put_messages", START_MS, "--input", source, *named).result["appended"] == 2
    again = store.job("put_messages", START_MS + 20_000, "--input", source, *named).result
    assert (again["appended"], again["already"], again["rejected"]) == (0, 3, 0)
    quarantine = (*named, "--on-bad", "quarantine")
    again = store.job("put_messages", START_MS + 20_000, "--input", source, *quarantine).result
    assert (again["already"], again["rejected"]) == (3, 0)
    for change in (("--queues", 2), ("--perm", "R")):
        run = store.commitlake("topics", "--store", store.store.uri, "update", "T", *change)
        assert run.exit_status == 0, run.stderr
        again = store.job("put_messages", START_MS + 20_000, "--input", source, *named).result
        assert (again["appended"], again["already"]) == (0, 3)
    assert table_rows(store.store, "rejected_messages") == []
    store.assert_log_invariants()


@pytest.mark.slow
def test_late_cancellation_in_a_resumed_put_is_never_delivered(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness()
    directory = tmp_path / "files"
    directory.mkdir()
    for file, row in enumerate(cancelled(START_MS + 10_000)):
        write_jsonl(directory / f"{file}.jsonl", [row])
    monkeypatch.setattr(counted_input, "APPEND_BYTES", 1)
    monkeypatch.setattr(counted_input, "MAX_APPENDS_PER_FILE", 2**40)

    def killed(*_: object) -> put.BatchProgress:
        raise RuntimeError("killed")

    with monkeypatch.context() as patched:
        patched.setattr(put.BatchProgress, "after_append", killed)
        assert store.run("put_messages", START_MS, "--input", directory).exit_status == 1
    assert len(store.rows()) == 1
    assert store.deliver(START_MS + 20_000)["delivered"] == 1
    again = store.job("put_messages", START_MS + 20_000, "--input", directory).result
    assert (again["appended"], again["already"]) == (1, 1)
    store.deliver(START_MS + 40_000)
    assert sorted(bytes(row.body) for row in store.rows() if row.topic == "T") == [b"now", b"timed"]
    assert store.store.scheduled_messages.isEmpty()
    store.assert_log_invariants()
    # Of another batch the same cancel is late, and rejected.
    late = store.run(
        "put_messages", START_MS + 20_000, "--input", store.input(cancelled(START_MS + 10_000)[1])
    )
    assert (late.exit_status, "that message is due already" in late.stderr) == (2, True)


@pytest.mark.slow
def test_queue_change_between_appends_keeps_each_message_once(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The recounted input is compared with what the batch id has put so far, and is the same."""
    store = harness()
    directory = tmp_path / "files"
    directory.mkdir()
    for file in range(3):
        rows = [{"topic": "orders", "body": f"{file}-{n}", "sharding_key": f"c{n}"} for n in range(10)]
        write_jsonl(directory / f"{file}.jsonl", rows)
    monkeypatch.setattr(counted_input, "APPEND_BYTES", 1)
    monkeypatch.setattr(counted_input, "MAX_APPENDS_PER_FILE", 2**40)
    go_on, changes = put.BatchProgress.after_append, [("update", "orders", "--queues", 2)]

    def change_and_go_on(
        self: put.BatchProgress, placement: put.Placement, has_written_bounds: bool
    ) -> put.BatchProgress:
        if changes:
            run = store.commitlake("topics", "--store", store.store.uri, *changes.pop())
            assert run.exit_status == 0, run.stderr
        return go_on(self, placement, has_written_bounds)

    monkeypatch.setattr(put.BatchProgress, "after_append", change_and_go_on)
    given = ("put_messages", START_MS, "--input", directory, "--batch-id", "mine")
    assert store.job(*given).result["appended"] == 30
    assert len({bytes(row.body) for row in store.rows()}) == len(store.rows()) == 30
    store.assert_log_invariants()
    assert store.job(*given).result["already"] == 30
