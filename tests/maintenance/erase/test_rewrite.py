"""The files that an erasure writes."""

import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable

from commitlake.pipelines.storage.dispatch import layout
from commitlake.schemas import CONSUME_QUEUE, MESSAGE_INDEX
from tests.harness import START_MS


@pytest.mark.slow
def test_large_derived_files_keep_their_encoding(harness, monkeypatch) -> None:
    monkeypatch.setattr(layout, "LARGE_WRITE_ROWS", 0)
    one = harness()
    one.put(START_MS, *({"topic": "T", "queue_id": 0, "keys": f"k{n}", "tags": "a"} for n in range(20)))
    one.job("dispatch", START_MS)

    def files(table) -> set[str]:
        return set(DeltaTable(one.store.path(table)).file_uris())

    before = [(table, files(table)) for table in (CONSUME_QUEUE, MESSAGE_INDEX)]
    one.job("erase", START_MS, "--where", "array_contains(keys, 'k3')", "--reason", "ticket 1")
    for table, old in before:
        written = files(table) - old
        assert written
        for path in written:
            metadata = pq.read_metadata(path.removeprefix("file://"))
            column = metadata.schema.names.index("physical_offset")
            assert "DELTA_BINARY_PACKED" in metadata.row_group(0).column(column).encodings
