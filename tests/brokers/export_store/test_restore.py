"""Restoring a store from its export keeps pending messages, due times and group offsets."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.export_store.export import Export
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.maintenance.retention.expire import plan_expiry
from commitlake.pipelines.maintenance.retention.policy import Retention
from commitlake.pipelines.storage.rocketmq.imported import ImportWatermark
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import SCHEDULE, START_MS, StoreHarness, raw
from tests.maintenance.retention.test_expire import HOUR, SETTINGS, messages
from tests.maintenance.validate.damages import data_files
from tests.messaging.consume.listeners import Listeners

QUEUE = {"topic": "T", "queue_id": 0}


def restored(harness: StoreHarness, directory: Path, now: int) -> StoreHarness:
    """Export the store as of `now` and import it again, with the documented commands."""
    harness.job("export_store", now, "--to", directory / "export")
    back = StoreTables(harness.store.spark, str(directory / "back"))
    run = harness.commitlake(
        "import_store", "--store", back.uri, "--from", directory / "export", "--now", now
    )
    assert run.exit_status == 0, run.stderr
    found = StoreHarness(harness.commitlake, back, directory)
    found.job("dispatch", now)
    return found


@pytest.mark.slow
def test_overdue_timed_messages_stay_pending_after_restore(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    one = harness()
    first = {**QUEUE, "body": "delivered", "deliver_at_ms": START_MS + 5_000, "unique_key": "U0"}
    one.put(
        START_MS, first, {**QUEUE, "body": "timed", "deliver_at_ms": START_MS + 10_000, "unique_key": "U1"}
    )
    assert one.deliver(START_MS + 6_000)["delivered"] == 1
    two = restored(one, tmp_path, START_MS + 20_000)  # deliver has not run since it was due
    assert (one.deliver(START_MS + 60_000)["delivered"], two.deliver(START_MS + 60_000)["delivered"]) == (
        1,
        1,
    )
    # Once a broker has run on the export, its own file says how far the timer is.
    check = tmp_path / "export" / "config" / "timercheck"
    check.write_bytes((START_MS + 30_000).to_bytes(8, "big") + check.read_bytes()[8:])
    back = tmp_path / "after a broker"
    assert one.commitlake("import_store", "--store", back, "--from", tmp_path / "export").exit_status == 0
    three = StoreHarness(one.commitlake, StoreTables(one.store.spark, str(back)), tmp_path)
    assert three.deliver(START_MS + 60_000)["delivered"] == 0


@pytest.mark.slow
def test_restore_keeps_settings_and_tag_subscriptions(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listeners = Listeners(tmp_path, monkeypatch)
    one = harness(messageDelayLevel="1h 2h", brokerName=" é\\ ")
    one.put(
        START_MS,
        {**QUEUE, "body": "later", "delay_level": 1},
        {**QUEUE, "body": "list", "deliver_through": [2, 1]},
    )
    one.put(START_MS, {**QUEUE, "body": "a", "tags": "a"}, {**QUEUE, "body": "b", "tags": "b"})
    one.job("subscribe", START_MS, "--group", "g", "--topic", "T", "--filter-type", "TAG", "--filter", "a")
    two = restored(one, tmp_path, START_MS + 1_000)
    assert one.store.settings.given.items() <= two.store.settings.given.items()  # file sizes are added
    assert [each.deliver(START_MS + 2_000)["delivered"] for each in (one, two)] == [0, 0]
    consumed = two.job(
        "consume", START_MS, "--group", "g", "--topic", "T", "--listener", listeners.name("accept")
    )
    assert (consumed.result["consumed"], consumed.result["filtered"]) == (1, 1)


@pytest.mark.slow
def test_immediately_due_import_stays_due_after_restore(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    """Its due time is later than its level allows. Only imported due times are compared with the level."""
    one = harness(messageDelayLevel="10s")
    far = {
        "topic": SCHEDULE,
        "due_ms": START_MS + 10 * HOUR,
        "properties": raw(DELAY=1, REAL_TOPIC="T", REAL_QID=0),
    }
    one.append({**far, "append_id": "import:0-9"}, {**far, "append_id": "own"})
    one.write_floors(half=0)
    two = restored(one, tmp_path, START_MS + 1_000)
    assert [each.deliver(START_MS + 2_000)["delivered"] for each in (one, two)] == [1, 1]
    # As when a broker has gone on with the export, by a level table of its own.
    two.append({**far, "append_id": "import:end"})
    assert two.deliver(START_MS + 3_000)["delivered"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("was_imported", [False, True])
def test_rolled_timer_is_delivered_once_after_restore(
    harness: Callable[..., StoreHarness], tmp_path: Path, was_imported: bool
) -> None:
    """The source of the rolled copy is still exported after a killed `maintain`, and after a second import."""
    one = harness(**SETTINGS)
    timed = {**QUEUE, "body": "timed", "deliver_at_ms": START_MS + HOUR, "unique_key": "U"}
    one.put(START_MS, timed, {**timed, "born_timestamp": START_MS - 1}, *messages(20))
    one.job("dispatch", START_MS)
    if was_imported:
        restored(one, tmp_path, START_MS)
        one.job("maintain", START_MS + 60_000, "--retention-hours", 0, "--force")
    else:
        commit(one.store, lambda at: plan_expiry(at, START_MS + 60_000, Retention(0, 0), "killed"))
    one.put(START_MS + 60_000, {**timed, "born_timestamp": START_MS - 2})  # sent once more, with the same key
    two = restored(one, tmp_path, START_MS + 120_000)
    waiting = [each.store.scheduled_messages.count() for each in (one, two)]
    assert waiting == [3, 3]
    assert [each.deliver(START_MS + 2 * HOUR)["delivered"] for each in (one, two)] == [3, 3]


@pytest.mark.slow
def test_group_offsets_never_exceed_the_exported_log(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A group that fails on a message during the export advances past it, but its retry is not exported."""
    listeners = Listeners(tmp_path, monkeypatch)
    one = harness()
    one.put(START_MS, {**QUEUE, "body": "later"})
    one.job("dispatch", START_MS)
    export = Export(one.store, str(tmp_path / "export"), START_MS)
    one.job("consume", START_MS, "--group", "g", "--topic", "T", "--listener", listeners.name("by_body"))
    export.write(lambda _: None)
    offsets = json.loads((tmp_path / "export" / "config" / "consumerOffset.json").read_text())["offsetTable"]
    assert offsets == {}


def test_unfinished_import_is_not_exported(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    """The broker has delivered a pending message whose copy is not imported yet."""
    one = harness()
    (row,) = one.append(
        {
            "topic": SCHEDULE,
            "append_id": "import:0-1",
            "due_ms": START_MS,
            "properties": raw(REAL_TOPIC="T", REAL_QID=0),
        }
    )
    end = row.physical_offset + row.size_bytes
    one.write_floors(**{"schedule:1": 1, ImportWatermark.LOG_END: end + 1})
    with pytest.raises(StoreError, match="`commitlake import_store`"):
        Export(one.store, str(tmp_path / "export"), START_MS)
    one.append({"topic": "T", "append_id": "import:1-2"})
    Export(one.store, str(tmp_path / "export"), START_MS)


@pytest.mark.slow
def test_export_explains_how_to_recover_from_a_stuck_import(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    """An earlier version allowed a put before the import had finished."""
    one = harness()
    one.append({"topic": "T", "append_id": "import:0-1"})
    one.put(START_MS, {**QUEUE, "body": "put here"})
    one.write_floors(**{ImportWatermark.LOG_END: 1_000})
    rows = ("--format", "jsonl", "--from-offset", one.rows()[1].physical_offset)
    with pytest.raises(StoreError, match=" ".join(map(str, rows))):
        Export(one.store, str(tmp_path / "export"), START_MS)
    assert one.job("export_store", START_MS, "--to", tmp_path / "rows", *rows).result["messages"] == 1
    one.put(START_MS, QUEUE)  # what works there still goes on


@pytest.mark.slow
def test_log_with_holes_is_not_exported_to_a_broker(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    one = harness(**SETTINGS)
    one.put(START_MS, *messages(28))
    one.job("dispatch", START_MS)
    two = one.copied("two")
    for file in data_files(Path(two.store.uri), "commitlog"):
        if file.parent.name == "segment=1000":
            file.unlink()
    two.job("validate", START_MS, "--cut-damaged")
    rejected = two.run("export_store", START_MS, "--to", tmp_path / "export")
    assert rejected.exit_status == 2
    assert "The log has lost bytes 1000 to" in rejected.stderr
    assert not (tmp_path / "export" / "commitlog").exists()
    beyond = ("--begin", -(2**63) - 1, "--end", 2**63 - 1)
    rows = two.job("export_store", START_MS, "--to", tmp_path / "rows", "--format", "jsonl", *beyond)
    assert rows.result["messages"] == two.store.commitlog.count()


def test_overtaken_export_reports_the_conflict(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    one = harness()
    one.put(START_MS, QUEUE)
    late = Export(one.store, str(tmp_path / "export"), START_MS)
    one.put(START_MS, QUEUE)
    one.job("export_store", START_MS, "--to", tmp_path / "export")
    with pytest.raises(StoreError, match=r"Another export has written to .* concurrently"):
        late.write(lambda _: None)


@pytest.mark.slow
def test_index_slot_count_follows_the_setting(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    one = harness(maxIndexNum="8", maxHashSlotNum="4")
    keys = [{**QUEUE, "keys": f"k{n % 5}"} for n in range(10)]
    one.put(START_MS, *keys)
    for slots in (4, 9):
        one.job("settings", START_MS, "set", f"maxHashSlotNum={slots}")
        one.put(START_MS, *keys)
        one.job("export_store", START_MS, "--to", tmp_path / "export")
    # As after a run that was killed once it had deleted them.
    (lost, *_) = (tmp_path / "export" / "index").iterdir()
    lost.unlink()
    one.put(START_MS, *keys)
    one.job("export_store", START_MS, "--to", tmp_path / "export")
    one.job("export_store", START_MS, "--to", tmp_path / "whole")

    def files(export: str) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in (tmp_path / export / "index").iterdir()}

    assert files("export") == files("whole")


@pytest.mark.slow
def test_export_without_new_messages_repairs_its_index(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    one = harness(maxIndexNum="8", maxHashSlotNum="4")
    one.put(START_MS, *[{**QUEUE, "keys": f"k{n % 5}"} for n in range(10)])
    index = tmp_path / "export" / "index"

    def files() -> dict[str, bytes]:
        one.job("export_store", START_MS, "--to", tmp_path / "export")
        return {file.name: file.read_bytes() for file in index.iterdir()}

    before = files()
    one.job("settings", START_MS, "set", "maxHashSlotNum=9")
    after = files()
    assert {len(content) for content in after.values()} == {
        len(content) + 5 * 4 for content in before.values()
    }
    shutil.rmtree(index)
    assert files() == after


def test_queue_offset_beyond_the_last_file_name_is_rejected(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    """A damaged record can hold any queue offset, but a file is named after its first byte."""
    one = harness()
    one.put(START_MS, QUEUE)
    export = Export(one.store, str(tmp_path / "export"), START_MS)
    far = {("T", 0): 2**62}
    export.log_offsets = replace(
        export.log_offsets, min_queue_offsets=far, next_queue_offsets={("T", 0): 2**62 + 1}
    )
    with pytest.raises(BadInput, match="an imported record is corrupt"):
        export.write(lambda _: None)
