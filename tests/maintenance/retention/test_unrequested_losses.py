"""Retention warns about deletions that its caller may not expect."""

import io

import pytest

from tests.brokers.broker_files.test_real_brokers import succeed
from tests.conftest import write_jsonl
from tests.harness import START_MS

pytestmark = pytest.mark.slow


def test_forced_default_retention_warns(harness):
    assert "default of 72 hours" in harness().job("maintain", START_MS, "--force", "--dry-run").stderr


def test_forced_default_retention_needs_confirmation_at_a_terminal(harness, monkeypatch):
    store, later_ms = harness(mappedFileSizeCommitLog="4096"), START_MS + 100 * 3_600_000
    store.put(START_MS, *[{"topic": "T", "body": "x" * 2_500}] * 2)
    store.job("dispatch", START_MS)
    monkeypatch.setattr("commitlake.jobs.maintain.is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("n\ny\n"))
    declined = store.job("maintain", later_ms, "--force", exit_status=2)
    assert (declined.result["error_code"], len(store.rows())) == ("NOT_CONFIRMED", 2)
    assert "1 segment older than 72 hours" in declined.stderr
    assert store.job("maintain", later_ms, "--force").result["segments_expired"] == 1
    assert len(store.rows()) == 1


def test_requested_or_harmless_retention_needs_no_confirmation(harness, monkeypatch):
    store, later_ms = harness(mappedFileSizeCommitLog="4096"), START_MS + 100 * 3_600_000
    store.put(START_MS, *[{"topic": "T", "body": "x" * 2_500}] * 2)
    store.job("dispatch", START_MS)
    monkeypatch.setattr("commitlake.jobs.maintain.is_interactive", lambda: True)
    monkeypatch.setattr("commitlake.jobs.maintain.operation.maintain", lambda *_, **__: {})
    monkeypatch.setattr("sys.stdin", io.StringIO())
    runs = [
        store.job("maintain", later_ms, *options)
        for options in (
            (),
            ("--force", "--dry-run"),
            ("--force", "--scheduled"),
            ("--force", "--retention-hours", 72),
        )
    ]
    runs.append(store.job("maintain", START_MS, "--force"))
    store.job("settings", START_MS, "set", "fileReservedTime=72")
    runs.append(store.job("maintain", later_ms, "--force"))
    assert ["[y/N]" in run.stderr for run in runs] == [False] * 6


def test_unrevived_pop_messages_warn(real_broker, tmp_path):
    broker = real_broker("5.5.0-pop-held")
    store, now = broker.copy_store(tmp_path), ("--now", broker.answers["later"]["now_ms"])
    filler = write_jsonl(tmp_path / "filler.jsonl", [{"topic": "Jobs", "body": "x" * 65_000}])
    succeed("put_messages", store, *now, "--input", filler, "--dispatch")  # starts a second segment
    expire = ("maintain", store, *now, "--retention-hours", 0, "--dry-run")
    before = succeed(*expire)
    assert (before.result["segments_expired"] > 0, "POP" in before.stderr) == (True, True)
    succeed("deliver", store, *now)
    assert "POP" not in succeed(*expire).stderr
