"""A foreachBatch sink stores each row exactly once, even if its process is killed."""

from collections.abc import Callable
from pathlib import Path

import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

import commitlake
from tests.harness import StoreHarness
from tests.scenarios.processes import SMALL_APPENDS, Moment, kill_at

# Replaces the command line's entry point, which `kill_at` calls.
RUN_STREAM = """
import sys, commitlake, commitlake.jobs.launch.cli as cli
from tests.scenarios.test_put_stream import run_stream
cli.main = lambda: run_stream(commitlake.spark_session(), *sys.argv[1:])
"""


def run_stream(spark: SparkSession, uri: str, directory: str) -> None:
    """Put each text file as a micro-batch that is shuffled differently on every evaluation."""
    store = commitlake.Store(spark, uri)
    lines = spark.readStream.option("maxFilesPerTrigger", 1).text(f"{directory}/source")
    messages = lines.select(F.lit("T").alias("topic"), F.col("value").alias("body"))
    sink = store.sink()
    writer = messages.writeStream.foreachBatch(lambda rows, epoch: sink(rows.repartition(2, F.rand()), epoch))
    writer.option("checkpointLocation", f"{directory}/checkpoint").trigger(
        availableNow=True
    ).start().awaitTermination()


@pytest.mark.slow
@pytest.mark.parametrize(
    "appends", [1, pytest.param(2, marks=pytest.mark.nightly)], ids=["mid-batch", "before the checkpoint"]
)
def test_killed_stream_stores_each_row_once(
    harness: Callable[..., StoreHarness], tmp_path: Path, appends: int
) -> None:
    store = harness()
    (tmp_path / "source").mkdir()
    for first in (0, 50):
        (tmp_path / "source" / f"{first}.txt").write_text("\n".join(map(str, range(first, first + 50))))
    uri = store.store.uri
    kill_at(
        Moment.AFTER,
        Path(uri, "commitlog"),
        uri,
        tmp_path,
        with_jvm=True,
        nth=appends,
        before=SMALL_APPENDS + RUN_STREAM,
    )
    assert len(store.rows()) in (range(1, 50) if appends == 1 else [50])
    run_stream(store.store.spark, uri, str(tmp_path))
    assert sorted(map(int, store.bodies())) == list(range(100))
    assert not list(Path(uri).glob("_staging/*"))
    store.assert_log_invariants()
