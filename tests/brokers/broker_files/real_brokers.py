"""Stores written by real RocketMQ brokers (tests/data/brokers), each imported once per test run."""

import gzip
import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import JobRun, MadeOnce, run_job
from tests.paths import DATA

BROKERS = DATA / "brokers"


@dataclass(frozen=True)
class RealBroker:
    """One recorded broker, such as `4.9.7-plain`. Everything but `copy_store` is shared and read-only."""

    spark: SparkSession
    made_once: MadeOnce
    name: str

    @property
    def files(self) -> Path:
        """The directory that contains the broker's `store/` and `broker.conf`."""

        def extract(directory: Path) -> None:
            shutil.unpack_archive(BROKERS / f"{self.name}.tar.gz", directory)

        return self.made_once(f"real-files-{self.name}", extract)

    @property
    def answers(self) -> Any:
        """The messages, queues and consumer progress that the broker itself reported."""
        return json.loads(gzip.decompress((BROKERS / f"{self.name}.json.gz").read_bytes()))

    @property
    def store(self) -> StoreTables:
        """The imported and dispatched store."""
        return StoreTables(self.spark, str(self._imported() / "store"))

    @property
    def import_run(self) -> JobRun:
        """The result and warnings of the import."""
        return JobRun.load(self._imported() / "run.json")

    def copy_store(self, directory: Path) -> StoreTables:
        """Return a writable copy of the store, created inside `directory`."""
        return StoreTables(
            self.spark, str(shutil.copytree(self._imported() / "store", directory / self.name))
        )

    def _imported(self) -> Path:
        def import_and_dispatch(directory: Path) -> None:
            store = ["--store", str(directory / "store")]
            source = ["--from", str(self.files / "store"), "--broker-conf", str(self.files / "broker.conf")]
            imported = run_job(["import_store", *store, *source])
            assert imported.exit_status == 0, imported.stderr
            imported.save(directory / "run.json")
            dispatched = run_job(["dispatch", *store])
            assert dispatched.exit_status == 0, dispatched.stderr

        return self.made_once(f"real-store-{self.name}", import_and_dispatch)
