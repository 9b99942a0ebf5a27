"""Erasure reaches materialized tables, including their rows of expired messages."""

import shutil

import pytest

from commitlake import Store
from commitlake.pipelines.maintenance.erase import materialized
from tests.harness import START_MS
from tests.maintenance.erase.scan import files_with

pytestmark = pytest.mark.slow

MARKER = "zqalice"
LATER_MS = START_MS + 3 * 3_600_000
REQUEST = ("--where", f"body_text = '{MARKER}'", "--reason", "ticket 1", "--purge")


def test_rows_and_old_files_are_deleted(harness, monkeypatch, tmp_path) -> None:
    one = harness(topicReservedTime="T:2", topicExpiryEnable="true")
    store, plain, named = Store(one.store.spark, one.store.uri), tmp_path / "plain", tmp_path / "named"
    messages = [{"topic": "T", "queue_id": 0, "body": name} for name in (MARKER, "bob")]
    one.put(START_MS, *messages)
    store.materialize("T", to=str(plain))
    store.materialize("T", to=str(named), select="body_text AS name", partition_by="name")
    one.put(START_MS, *messages)
    one.job("dispatch", START_MS)
    # The later two wait for the tables.
    assert one.job("maintain", LATER_MS, "--retention-hours", 1_000).result["messages_expired"] == 2
    store.materialize()

    def refuse(*_):
        raise OSError("read-only")

    with monkeypatch.context() as patched:
        patched.setattr(materialized, "delete_messages", refuse)
        erased = one.job("erase", LATER_MS, *REQUEST[:-1], exit_status=1)
    assert "could not be erased" in erased.stderr
    assert [erased.result[key] for key in ("erased", "expired", "state")] == [1, 1, "redacted"]
    assert "has 2 rows of expired messages" in erased.stderr
    one.job("maintain", LATER_MS)
    for target, column in ((plain, "body_text"), (named, "name")):
        rows = store.spark.read.format("delta").load(str(target)).select(column).collect()
        assert [row[0] for row in rows] == ["bob", "bob"]
    assert "is partitioned by name" in one.job("erase", LATER_MS, *REQUEST, exit_status=1).stderr
    assert files_with(MARKER, plain) == files_with(MARKER, store.uri) == []
    assert all(name.startswith("_delta_log") for name in files_with(MARKER, named))

    shutil.rmtree(named)
    store.materialize(to=str(named), unregister=True)
    assert one.job("erase", LATER_MS, *REQUEST).result["state"] == "complete"
    store.materialize()
    checked = one.job("validate", LATER_MS, "--suite", "erasures", "--suite", "targets")
    assert checked.result["broken"] == 0
