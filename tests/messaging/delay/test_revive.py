"""POP checkpoint variants, and messages whose properties are nearly full."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from commitlake.pipelines.messaging.delay import operation
from commitlake.pipelines.messaging.delay.revive import plan_revive
from commitlake.pipelines.storage.rocketmq.properties import LONGEST
from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.broker_files.test_real_brokers import succeed
from tests.model.records import Record, encode_properties, place, write_commitlog

POPPED = 1_700_000_000_000
SEGMENT_BYTES = 131_072


def filled(**properties: str) -> dict[str, str]:
    """Pad properties to the maximum size."""
    return {**properties, "p": "x" * (LONGEST - len(encode_properties({**properties, "p": ""})))}


@pytest.mark.slow
def test_checkpoint_variants(
    new_store: Callable[..., StoreTables], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries: list[tuple[str, dict[str, object]]] = [
        ("ck", {"c": "a", "so": 0, "n": 4, "bm": 1}),
        ("bAck", {"c": "a", "ao": 0, "aol": [1, 2]}),
        ("ck", {"c": "b", "so": 1, "d": [0, 2, 50], "sp": True}),
        ("ck", {"c": "b", "so": 1, "d": [0], "sp": True}),
    ]
    common = {"t": "Jobs", "q": 0, "pt": POPPED, "it": 5_000}
    records = [
        Record("Jobs", b"%d" % offset, filled() if offset == 1 else {}, queue_offset=offset)
        for offset in range(4)
    ]
    records += [
        Record("rmq_sys_REVIVE_LOG_c", json.dumps(common | body).encode(), {"TAGS": tag}, queue_offset=offset)
        for offset, (tag, body) in enumerate(entries)
    ]
    records.append(
        Record("rmq_sys_wheel_timer", b"9", filled(REAL_TOPIC="T", REAL_QID="0", TIMER_OUT_MS=str(POPPED)))
    )
    write_commitlog(tmp_path / "broker", place(records, SEGMENT_BYTES), SEGMENT_BYTES)
    store = new_store(mappedFileSizeCommitLog=str(SEGMENT_BYTES), enableRetryTopicV2="true")
    succeed("import_store", store, "--from", tmp_path / "broker")
    monkeypatch.setattr(operation, "plan_revive", partial(plan_revive, limit=3))
    run = succeed("deliver", store, "--now", POPPED + 5_000)
    assert run.result["delivered"] == 4
    assert "warning: 1 unacknowledged" in run.stderr
    appended = store.commitlog.where("purpose IS NOT NULL").collect()
    assert sorted((row.topic, int(row.body), row.reconsume_times) for row in appended) == [
        ("%RETRY%a+Jobs", 3, 1),
        ("%RETRY%b+Jobs", 1, 0),
        ("%RETRY%b+Jobs", 3, 0),
        ("T", 9, 0),
    ]
    assert max(len(row.properties) for row in appended) == LONGEST
