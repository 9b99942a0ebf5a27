"""Retries that version 0.1 wrote with more than 32,767 bytes of properties do not block a broker export."""

from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.export_store.long_properties import PADDING_TOPIC, trim_properties
from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.export_store.test_rocketmq_opens_it import asked
from tests.harness import START_MS, StoreHarness, raw

RETRY = raw(RETRY_TOPIC="T", ORIGIN_MESSAGE_ID="A" * 32, UNIQ_KEY="B" * 32)


@pytest.mark.parametrize("name", ["large", "KEYS"])
def test_only_the_largest_property_is_removed(name: str) -> None:
    assert trim_properties(raw(a=1, **{name: "é" * 16_370}, b=2) + RETRY) == raw(a=1, b=2) + RETRY


def test_system_properties_outlast_smaller_user_properties() -> None:
    trimmed = trim_properties(raw(**{f"{number:05d}": 1 for number in range(4_095)}) + RETRY)
    assert trimmed.endswith(RETRY)
    assert 32_700 < len(trimmed) <= 32_767


@pytest.mark.slow
def test_broker_reads_past_a_trimmed_retry(harness: Callable[..., StoreHarness], tmp_path: Path) -> None:
    one = harness(
        mappedFileSizeCommitLog="65536",
        mappedFileSizeConsumeQueue="6000",
        maxHashSlotNum="200",
        maxIndexNum="1000",
    )
    _, retry, last = one.append({}, {"topic": "%RETRY%g", "properties": raw(large="x" * 32_750) + RETRY}, {})
    export, restored = tmp_path / "export", StoreTables(one.store.spark, str(tmp_path / "restored"))
    run = one.job("export_store", START_MS, "--to", export)
    assert (run.result["messages"], run.result["properties_trimmed"]) == (3, 1)
    assert f"byte {retry.physical_offset}" in run.stderr

    assert one.commitlake("import_store", "--store", restored.uri, "--from", export).exit_status == 0
    _, trimmed, padding, next_row = restored.commitlog.orderBy("physical_offset").collect()
    assert (trimmed.properties, trimmed.body) == (RETRY, retry.body)
    assert (padding.topic, next_row.physical_offset) == (PADDING_TOPIC, last.physical_offset)
    entry = (export / "consumequeue" / "%RETRY%g" / "0" / f"{0:020d}").read_bytes()
    assert int.from_bytes(entry[8:12]) == trimmed.size_bytes

    questions = [("store",), ("pull", "%RETRY%g", 0, 0, 32), ("pull", "T", 0, 0, 32)]
    assert asked(export, 65_536, questions) == [
        f"0\t{last.physical_offset + last.size_bytes}",
        "FOUND\t1\t0\t1\t0",
        "FOUND\t2\t0\t2\t0,1",
    ]
