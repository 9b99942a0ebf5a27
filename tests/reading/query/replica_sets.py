"""Copy a master together with its slaves, which is much faster than creating the slaves again."""

import shutil
from dataclasses import replace
from pathlib import Path

from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.replicas import read_replicas
from commitlake.pipelines.storage.store.role import master_of, settings_now
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import REPLICAS, STORE_SETTINGS
from tests.harness import Commitlake, StoreHarness


def copy_replica_set(
    spark: SparkSession, commitlake: Commitlake, source: Path, target: Path, *names: str
) -> list[StoreHarness]:
    """Copy a directory with the named stores, and make the copies refer to each other instead of the originals."""
    shutil.copytree(source, target, dirs_exist_ok=True)
    copies = {str(source / name): StoreTables(spark, str(target / name)) for name in names}

    def plan_new_uris(at: Snapshot) -> Plan:
        known = read_replicas(at)
        moved = {name: replace(each, uri=copies[each.uri].uri) for name, each in known.items()}
        writes = write_if_changed(at, REPLICAS, known, moved)
        if (master := master_of(at)) is not None:
            settings = {**settings_now(at).given, "haMasterAddress": copies[master].uri}
            writes += (at.replace(STORE_SETTINGS, sorted(settings.items())),)
        return Plan(writes)

    for store in copies.values():
        commit(store, plan_new_uris)
        store.read_settings_again()
    return [StoreHarness(commitlake, store, target) for store in copies.values()]
