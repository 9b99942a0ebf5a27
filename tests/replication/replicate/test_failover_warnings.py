"""A promotion reports the consumption that it repeats."""

import pytest

from tests.harness import START_MS
from tests.replication.replicate.test_replicate import slave_of


@pytest.mark.slow
def test_unreplicated_offsets_are_counted(harness, tmp_path):
    old = harness()
    old.put(START_MS, *[{"topic": "T", "queue_id": 0}] * 3)
    old.job("dispatch", START_MS)
    reset = ("reset_offsets", START_MS, "--topic", "T", "--queue-id", 0, "--to-offset")
    old.job(*reset, 1, "--group", "busy")
    old.job(*reset, 1, "--group", "idle")
    new = slave_of(old, tmp_path / "new")
    old.job(*reset, 3, "--group", "busy")
    (warning,) = new.job("promote", START_MS, "--old-master", old.store.uri).stderr.splitlines()
    assert "group busy will consume up to 2 messages again" in warning
