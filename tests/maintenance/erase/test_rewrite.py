"""The files that an erasure writes."""

import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.maintenance.erase.rewrite import apply_scrub
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.scrubs import key_scrub, queue_scrub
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
    first = RowSet.of(frame_of(one.store.spark, [(0,)], "physical_offset long"))
    for scrub in (queue_scrub(first), key_scrub(first, MESSAGE_INDEX)):
        apply_scrub(one.store, scrub)
    for table, old in before:
        written = files(table) - old
        assert written
        for path in written:
            metadata = pq.read_metadata(path.removeprefix("file://"))
            column = metadata.schema.names.index("physical_offset")
            assert "DELTA_BINARY_PACKED" in metadata.row_group(0).column(column).encodings
