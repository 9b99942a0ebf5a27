"""The ingestion journal and failure reasons survive a failover."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.conftest import write_jsonl
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.test_replicate import slave_of


@pytest.mark.slow
def test_failover_ingests_only_unreplicated_files(
    harness: Callable[..., StoreHarness], tmp_path: Path
) -> None:
    old, landing = harness(), tmp_path / "landing"
    landing.mkdir()

    def put_and_fail(body: str) -> None:
        write_jsonl(landing / f"{body}.jsonl", [{"topic": "T", "body": body}])
        offset = old.job("put_messages", START_MS, "--input", landing).result["first_offset"]
        old.job("send_back", START_MS, "--group", "g", "--input", old.input({"physical_offset": offset}))

    put_and_fail("replicated")
    new = slave_of(old, tmp_path / "new")
    put_and_fail("unreplicated")
    new.job("promote", START_MS)

    assert new.job("put_messages", START_MS + 1, "--input", landing).result["appended"] == 1
    assert [bytes(row.body) for row in new.rows() if row.topic == "T"] == [b"replicated", b"unreplicated"]
    old.job("replicate", START_MS + 1, "--master", new.store.uri)
    assert set(old.store.ingestions.collect()) == set(new.store.ingestions.collect())
    for store in (old.store, new.store):
        assert [row.source_offset for row in store.failures.collect()] == [0]
