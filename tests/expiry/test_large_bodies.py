"""Every job handles gigabytes of large, compressible bodies without running out of heap."""

from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from commitlake.api.run import LibraryRun
from commitlake.pipelines.store.store import Store
from tests.life import B, Life


@pytest.mark.nightly
@pytest.mark.usefixtures("users_engine")
@pytest.mark.parametrize(("count", "size_bytes"), [(8_000, 250_000), (480, 4_194_304)])
def test_large_bodies_fit_the_heap(
    life: Callable[..., Life], tmp_path: Path, count: int, size_bytes: int
) -> None:
    store, source = life(), tmp_path / "large.parquet"
    schema = pa.schema([("topic", pa.string()), ("body", pa.binary())])
    with pq.ParquetWriter(
        source, schema, compression="zstd", use_dictionary=False, write_batch_size=1
    ) as writer:
        for first in range(0, count, count // 8):
            bodies = [str(number).encode().ljust(size_bytes) for number in range(first, first + count // 8)]
            writer.write_table(pa.table({"topic": ["large"] * len(bodies), "body": bodies}, schema))
    # Small rows come first, because Parquet estimates its page sizes from the rows it has seen.
    store.put(B, *[{"topic": "small"}] * 500)
    store.job("put_messages", B, "--input", source, "--format", "parquet")
    store.put(B, *[{"topic": "small"}] * 500)
    store.job("dispatch", B)
    assert store.job("maintain", B).result["files_compacted"] > 0

    for topic, messages in (("small", 1_000), ("large", count)):
        run = store.job(
            "consume", B, "--group", topic, "--topic", topic, "--listener", "tests.consume.odd_listeners:ok"
        )
        assert run.result["consumed"] == messages
    assert (
        store.job("redrive", B, "--where", "topic = 'large'", "--to-topic", "again").result["redriven"]
        == count
    )
    assert store.job("validate", B, "--suite", "log").result["broken"] == 0
    replicated = store.commitlake("replicate", "--store", tmp_path / "slave", "--master", store.store.uri)
    assert replicated.result["copied"] == 2 * count + 1_000


@pytest.mark.parametrize(("size_mib", "rows"), [(1, "32"), (64, "2")])
def test_batch_size_follows_max_message_size(
    new_store: Callable[..., Store], size_mib: int, rows: str
) -> None:
    store = new_store(maxMessageSize=str(size_mib * 1024**2))
    opened = LibraryRun("dispatch", store.uri, caller=store.spark).store
    assert opened.spark.conf.get("spark.sql.parquet.columnarReaderBatchSize") == rows
