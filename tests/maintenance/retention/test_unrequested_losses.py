"""Retention warns about deletions that its caller may not expect."""

import pytest

from tests.brokers.broker_files.test_real_brokers import succeed
from tests.conftest import write_jsonl
from tests.harness import START_MS

pytestmark = pytest.mark.slow


def test_forced_default_retention_warns(harness):
    assert "default of 72 hours" in harness().job("maintain", START_MS, "--force", "--dry-run").stderr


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
