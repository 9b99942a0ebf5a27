"""An inbox loses and repeats no message through a failover, a restore or a lost reply of an NFS server."""

import json
import math
import os
import shutil
from pathlib import Path

import pytest

from commitlake import InboxResult, Producer, StoreError
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.inbox import operation, replicating
from commitlake.pipelines.messaging.inbox.batch import ClaimedBatch
from commitlake.pipelines.messaging.inbox.kept import KeptBatches, list_kept
from commitlake.pipelines.messaging.inbox.ownership import InboxOwner
from commitlake.pipelines.monitoring.execution.step_context import StepContext
from commitlake.pipelines.monitoring.metrics.job_metrics import with_inbox
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.storage.store import recent_versions
from commitlake.schemas import TABLES
from tests.messaging.inbox.drains import DrainingStore, bodies, drop, kill_drain, left_in, waiting_rows
from tests.replication.replicate.failures import fail_over_store
from tests.storage.store.test_snapshot import expect_jobs

SYNC = {"brokerRole": "SYNC_MASTER", "inSyncReplicas": "2"}


def slave_of(opened, master, number=1):
    slave = opened(brokerRole="SLAVE", brokerId=str(number))
    slave.replicate(master=master.uri)
    return slave


def send_and_drain(store, inbox, *texts):
    for text in texts:
        drop(inbox, "a-1.jsonl", {"body": text})  # the writer uses its name again
        assert store.drain(inbox) == InboxResult(appended=1, files=1)


@pytest.fixture
def lost_replies(monkeypatch):
    """Let every rename within a directory named `inbox` succeed and report ENOENT."""
    rename = Path.rename

    def rename_twice(source, target):
        moved = rename(source, target)
        if "inbox" in source.parts and source.name != ".writing":
            raise FileNotFoundError(2, "No such file or directory", str(source))
        return moved

    monkeypatch.setattr(Path, "rename", rename_twice)


@pytest.mark.parametrize(
    ("log_id", "table_id", "epoch", "is_superseded"),
    [
        ("log", "new", 2, False),
        ("log", "old", 1, True),
        ("log", "new", 1, True),  # a backup of the owner
        ("log", "rival", 2, True),
        ("log", "old", 3, False),
        ("other log", "other", 1, False),
    ],
)
def test_only_an_earlier_or_rival_master_is_superseded(log_id, table_id, epoch, is_superseded):
    owner = InboxOwner("log", "new", 2, "uri", "a")
    assert owner.supersedes(InboxOwner(log_id, table_id, epoch, "moved", "b")) == is_superseded


@pytest.mark.slow
def test_files_are_kept_until_a_slave_has_their_messages(spark, opened, inbox, caplog):
    master = opened(**SYNC)
    send_and_drain(master, inbox, "a")
    assert "Keeping 1 file" in caplog.text
    slave = slave_of(opened, master)
    send_and_drain(master, inbox, "b", "c")
    assert [json.loads(path.read_text())["body"] for path in sorted(inbox.glob("_kept/*/*.jsonl"))] == [
        "b",
        "c",
    ]
    kept = with_inbox(take_readings(master.snapshot(), 0), str(inbox)).kept_files
    assert (kept.messages, kept.earliest_ms) == (2, list_kept(inbox)[0].kept_ms)
    slave.replicate()
    with expect_jobs(spark, 0):
        assert master.drain(inbox) == InboxResult()
    assert (bodies(master), left_in(inbox)) == (list("abc"), [])


@pytest.mark.slow
def test_service_does_not_repeat_the_batch_that_another_process_has_just_kept(opened, inbox, monkeypatch):
    monkeypatch.setattr(recent_versions, "MAX_AGE_SECONDS", math.inf)
    master = opened(**SYNC)
    slave_of(opened, master)
    context = StepContext(Run("run_cycle", master.uri), "service")
    for table in TABLES * 2:  # a table's first read counts as a change
        context.store.version_to_pin(table)
    with monkeypatch.context() as patch:  # as if in another process
        patch.setattr(recent_versions, "_changes", recent_versions._changes)
        send_and_drain(master, inbox, "a")
    with context.store.reusing_versions():
        assert operation.drain_inbox(context, str(inbox)) == InboxResult()
    assert bodies(master) == ["a"]


@pytest.mark.slow
def test_new_master_puts_the_batches_that_it_lacks_before_newer_files(opened, inbox, monkeypatch):
    master = opened(**SYNC | {"inSyncReplicas": "3"})
    send_and_drain(master, inbox, "a")
    slave = slave_of(opened, master)
    send_and_drain(master, inbox, "b")
    other = slave_of(opened, master, 2)
    send_and_drain(master, inbox, "c", "d")
    Producer(inbox).send("T", "e")
    kill_drain(master, inbox, KeptBatches, "keep")
    Producer(inbox).send("T", "f")
    shutil.rmtree(master.uri)
    slave.promote(accept_loss=True)
    slave.change_settings(SYNC)
    monkeypatch.setattr(operation, "MAX_FILES", 2)
    kill_drain(slave, inbox, replicating, "append_batch")
    kill_drain(slave, inbox, replicating, "append_batch", after=True)
    assert slave.drain(inbox) == InboxResult(has_more=True)
    assert slave.drain(inbox) == InboxResult(appended=3, files=3)
    assert bodies(slave) == list("abcdef")
    # The other slave has `b` under its first id.
    shutil.rmtree(slave.uri)
    other.promote(epoch=3, accept_loss=True)
    while other.drain(inbox).has_more:
        pass
    assert bodies(other) == list("abcdef")


@pytest.mark.slow
def test_master_that_is_demoted_during_a_drain_leaves_the_batch(opened, inbox, monkeypatch):
    master, append = opened(), operation.append_batch
    slave = slave_of(opened, master)

    def append_and_lose_the_role(*arguments):
        appended = append(*arguments)
        fail_over_store(slave)
        DrainingStore(master.spark, master.uri).replicate(master=slave.uri)
        return appended

    with monkeypatch.context() as patch:
        patch.setattr(operation, "append_batch", append_and_lose_the_role)
        send_and_drain(master, inbox, "paid")
    assert left_in(inbox) == ["_kept"]
    slave.drain(inbox)
    assert (bodies(slave), left_in(inbox)) == (["paid"], [])


@pytest.mark.slow
def test_restored_store_puts_the_kept_batches_that_it_has_lost(opened, inbox, tmp_path):
    master = opened(**SYNC)
    send_and_drain(master, inbox, "a")
    master.backup(str(tmp_path / "backup"))
    send_and_drain(master, inbox, "b")
    restored = DrainingStore(master.spark, tmp_path / "backup")
    restored.send("T", "longer" * 20)
    assert restored.drain(inbox) == InboxResult(appended=1, files=1)
    assert bodies(restored) == ["a", "longer" * 20, "b"]


@pytest.mark.slow
def test_old_master_leaves_its_successors_inbox_alone(opened, inbox):
    master = opened()
    send_and_drain(master, inbox, "old")
    slave = slave_of(opened, master)
    away = Path(master.uri).rename(f"{master.uri}-away")
    slave.promote(accept_loss=True)
    assert slave.drain(inbox) == InboxResult()
    away.rename(master.uri)
    Producer(inbox).send("T", "new")
    with pytest.raises(StoreError) as raised:
        master.drain(inbox)
    assert raised.value.code == "INBOX_SUPERSEDED"
    slave.drain(inbox)
    assert bodies(slave) == ["old", "new"]
    master.promote(epoch=3)
    send_and_drain(master, inbox, "taken back")


@pytest.mark.slow
def test_renames_that_report_a_missing_file_lose_nothing(opened, inbox, lost_replies):
    master = opened(**SYNC)
    for body in "abc":
        Producer(inbox).send("T", body)
    drop(inbox, "bad.jsonl", "text\n")
    assert master.drain(inbox) == InboxResult(appended=3, files=3, quarantined=1)
    slave_of(opened, master)
    master.drain(inbox)
    assert (bodies(master), left_in(inbox)) == (list("abc"), ["_quarantine"])


@pytest.mark.slow
def test_batch_of_the_last_release_is_finished(opened, inbox):
    store = opened()
    (inbox / "_batch").mkdir()
    status = drop(inbox / "_batch", "a-1.jsonl", {"body": "listed"}).stat()
    drop(inbox / "_batch", "a-2.jsonl", {"body": "its rename was reported as failed"})
    file = {"name": "a-1.jsonl", "size_bytes": status.st_size, "modified_ns": status.st_mtime_ns}
    manifest = {"batch_id": f"inbox-{7:032x}", "verified_offset": 0, "files": [file]}
    (inbox / "_batch" / "_manifest").write_text(json.dumps(manifest))
    kill_drain(store, inbox, ClaimedBatch, "quarantine")
    assert store.drain(inbox) == InboxResult(files=1, quarantined=1)
    assert bodies(store) == ["listed"]
    assert [path.name for path in inbox.glob("_quarantine/*/*.jsonl")] == ["a-2.jsonl"]


def test_send_survives_a_rename_that_reports_a_missing_file(inbox, lost_replies):
    Producer(inbox).send("T", "b")
    assert [row["body"] for row in waiting_rows(inbox)] == ["b"]


def test_send_whose_file_has_vanished_does_not_claim_that_nothing_was_sent(inbox, monkeypatch):
    def vanish(source, _):
        os.unlink(source)
        raise FileNotFoundError

    monkeypatch.setattr(Path, "rename", vanish)
    with pytest.raises(StoreError, match="may or may not"):
        Producer(inbox).send("T", "b")
