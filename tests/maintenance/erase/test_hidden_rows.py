"""Readers skip marked log rows, whose offsets stay taken."""

import pytest

from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, EXPIRED_MARK
from tests.harness import START_MS


@pytest.mark.slow
def test_marked_rows_are_hidden(harness) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T", "queue_id": 0})
    one.append({"sys_flag": ERASED_MARK}, {"sys_flag": 2**30}, {"sys_flag": EXPIRED_MARK | 2})
    one.job("dispatch", START_MS)

    assert sorted(row.queue_offset for row in one.store.messages.collect()) == [0, 2]
    assert one.store.topic_status.where("topic = 'T' AND queue_id = 0").first().max_offset == 4
    assert one.job("tail", START_MS, "--topic", "T", "-n", 2).result["found"] == 2
    listener = "tests.maintenance.erase.listeners:accept"
    consumed = one.job("consume", START_MS, "--group", "g", "--topic", "T", "--listener", listener)
    assert consumed.result["consumed"] == 2
    assert one.store.consumer_progress.where("lag > 0").count() == 0
