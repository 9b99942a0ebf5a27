"""Prebuilt masters and slaves. Building them takes ten times as long as most tests that use them."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import START_MS, Commitlake, StoreHarness
from tests.maintenance.validate.damages import lose_data
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_replicate import slave_of

Split = tuple[StoreHarness, StoreHarness]
MadeAgain = Callable[[str, Callable[[StoreHarness, Path], StoreHarness]], Split]


@pytest.fixture
def prebuilt_pair(
    spark: SparkSession,
    harness: Callable[..., StoreHarness],
    commitlake: Commitlake,
    tmp_path_factory: pytest.TempPathFactory,
    tmp_path: Path,
) -> MadeAgain:
    """`prebuilt_pair(name, make)`: a store, and another that `make` makes of it in a directory, as they were when it had.

    They are made once, and lie at the same paths each time, by which they name each other.
    """

    def both(name: str, make: Callable[[StoreHarness, Path], StoreHarness]) -> Split:
        now = tmp_path_factory.getbasetemp() / "made-again" / name
        made = now.with_name(f"{name}.made")
        if not made.exists():
            shutil.rmtree(now, ignore_errors=True)  # of one that failed
            shutil.copytree(harness(mappedFileSizeCommitLog="1024").store.uri, now / "old")
            make(StoreHarness(commitlake, StoreTables(spark, str(now / "old")), tmp_path), now / "new")
            now.rename(made)
        shutil.rmtree(now, ignore_errors=True)
        shutil.copytree(made, now)
        forget_logs(spark)
        stores = (
            StoreHarness(commitlake, StoreTables(spark, str(now / each)), tmp_path) for each in ("old", "new")
        )
        return next(stores), next(stores)

    return both


@pytest.fixture
def pair(prebuilt_pair: MadeAgain) -> Split:
    """A master with a message, and its slave."""

    def make(master: StoreHarness, directory: Path) -> StoreHarness:
        master.put(START_MS, {"topic": "T", "queue_id": 0})
        return slave_of(master, directory)

    return prebuilt_pair("pair", make)


@pytest.fixture
def split(prebuilt_pair: MadeAgain) -> Split:
    """An old master with two messages of its own, and the slave that was promoted meanwhile, with three."""

    def make(old: StoreHarness, directory: Path) -> StoreHarness:
        old.put(START_MS, *[{"topic": "T", "queue_id": 0, "body": f"both-{n}"} for n in range(2)])
        new = slave_of(old, directory)
        old.put(START_MS + 1, *[{"topic": "T", "queue_id": 0, "body": f"old-{n}"} for n in range(2)])
        fail_over(new, START_MS)
        new.put(START_MS + 2, *[{"topic": "T", "queue_id": 0, "body": f"new-{n}"} for n in range(3)])
        return new

    return prebuilt_pair("split", make)


@pytest.fixture
def lost_tail(prebuilt_pair: MadeAgain) -> Split:
    """An old master that has lost its last message, which no slave had, and the slave that was promoted."""

    def make(old: StoreHarness, directory: Path) -> StoreHarness:
        old.put(START_MS, {"topic": "T", "queue_id": 0, "body": "a"})
        new = slave_of(old, directory)
        old.put(START_MS, {"topic": "T", "queue_id": 0, "body": "tail"})
        lose_data("commitlog", 1)(Path(old.store.uri))
        old.job("validate", START_MS, "--cut-damaged")
        commit(old.store, lambda snapshot: plan_advance_offsets(snapshot, {("G", "T", 0): 2}, START_MS))
        new.job("promote", START_MS, "--accept-loss")
        new.put(START_MS + 1, {"topic": "T", "queue_id": 0, "body": "new0"})
        return new

    return prebuilt_pair("lost-tail", make)
