"""Jobs handle gigabytes of large, compressible bodies on the default heap."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from commitlake.api.run import LibraryRun
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import PROJECT
from tests.harness import START_MS, StoreHarness

# The suite's JVM has a larger heap than the default profile, so the commands share a process of their own.
RUN_COMMANDS = """
import json, sys
from commitlake.jobs.launch.cli import run

for command in json.loads(sys.argv[1]):
    try:
        run(command)
    except SystemExit as stop:
        if stop.code:
            raise
"""


@pytest.mark.nightly
@pytest.mark.parametrize(("count", "size_bytes"), [(8_000, 250_000), (480, 4_194_304)])
def test_large_bodies_fit_the_heap(
    harness: Callable[..., StoreHarness], tmp_path: Path, count: int, size_bytes: int
) -> None:
    store, source = harness(), tmp_path / "large.parquet"
    schema = pa.schema([("topic", pa.string()), ("body", pa.binary())])
    with pq.ParquetWriter(
        source, schema, compression="zstd", use_dictionary=False, write_batch_size=1
    ) as writer:
        for first in range(0, count, count // 8):
            bodies = [str(number).encode().ljust(size_bytes) for number in range(first, first + count // 8)]
            writer.write_table(pa.table({"topic": ["large"] * len(bodies), "body": bodies}, schema))
    # Small rows come first, because Parquet estimates its page sizes from the rows it has seen.
    store.put(START_MS, *[{"topic": "small"}] * 500)
    listen = ["--listener", "tests.messaging.consume.odd_listeners:ok"]
    commands = [
        ["put_messages", "--input", str(source)],
        ["put_messages", "--input", str(store.input(*[{"topic": "small", "body": "b"}] * 500))],
        ["dispatch"],
        ["maintain"],
        ["consume", "--group", "small", "--topic", "small", *listen],
        ["consume", "--group", "large", "--topic", "large", *listen],
        ["redrive", "--where", "topic = 'large'", "--to-topic", "again"],
    ]
    output = tmp_path / "results.jsonl"
    with output.open("w") as results:
        subprocess.run(
            [sys.executable, "-uc", RUN_COMMANDS, json.dumps(commands)],
            cwd=PROJECT,
            env={
                **os.environ,
                "COMMITLAKE_STORE": store.store.uri,
                "COMMITLAKE_SPARK_CONF": str(PROJECT / "spark-conf" / "local.conf"),
            },
            stdout=results,
            check=True,
        )
    *_, maintained, small, large, redriven = map(json.loads, output.read_text().splitlines())
    assert maintained["files_compacted"] > 0
    assert (small["consumed"], large["consumed"], redriven["redriven"]) == (1_000, count, count)
    for path in Path(store.store.uri, "commitlog").glob("segment=*/*.parquet"):  # appended and compacted
        file = pq.ParquetFile(path)
        for number in range(file.num_row_groups):
            assert sum(file.read_row_group(number, ["size_bytes"])[0].to_pylist()) <= 128 * 1024**2


@pytest.mark.parametrize(("size_mib", "rows"), [(1, "32"), (64, "2")])
def test_batch_size_follows_max_message_size(
    new_store: Callable[..., StoreTables], size_mib: int, rows: str
) -> None:
    store = new_store(maxMessageSize=str(size_mib * 1024**2))
    opened = LibraryRun("dispatch", store.uri, caller=store.spark).store
    assert opened.spark.conf.get("spark.sql.parquet.columnarReaderBatchSize") == rows
