"""Retention deletes nothing unfinished unless its caller asks for that."""

import pytest

from tests.brokers.broker_files.test_real_brokers import succeed
from tests.conftest import write_jsonl
from tests.harness import START_MS

pytestmark = pytest.mark.slow


def test_force_without_a_retention_deletes_nothing(harness):
    store, later_ms = harness(mappedFileSizeCommitLog="4096"), START_MS + 96 * 3_600_000
    store.put(START_MS, *[{"topic": "T", "body": "x" * 2_500}] * 2)
    store.job("dispatch", START_MS)
    assert store.job("maintain", later_ms, "--force").result["segments_expired"] == 0
    assert len(store.rows()) == 2
    assert (
        store.job("maintain", later_ms, "--retention-hours", 72, "--dry-run").result["segments_expired"] == 1
    )


def test_retention_waits_for_unrevived_pop_messages(real_broker, tmp_path):
    broker = real_broker("5.5.0-pop-held")
    store, now = broker.copy_store(tmp_path), ("--now", broker.answers["later"]["now_ms"])
    filler = write_jsonl(tmp_path / "filler.jsonl", [{"topic": "Jobs", "body": "x" * 65_000}])
    succeed("put_messages", store, *now, "--input", filler, "--dispatch")  # starts a second segment
    expire = ("maintain", store, *now, "--retention-hours", 0, "--dry-run")
    before = succeed(*expire)
    assert (before.result["segments_expired"] > 0, "POP" in before.stderr) == (True, True)
    succeed("settings", store, "set", "fileReservedTime=0")
    waiting = succeed("maintain", store, *now, "--force", "--dry-run")
    assert (waiting.result["segments_expired"], "POP" in waiting.stderr) == (0, True)
    succeed("deliver", store, *now)
    assert "POP" not in succeed(*expire).stderr
