"""Give a store a short history, and cut it without waiting."""

import time

from commitlake.pipelines.maintenance.maintain.history import cut_history
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import TABLES

HOUR_MS = 3_600_000
SHORT = {"historyReservedTime": "1"}


def in_hours(hours):
    return time.time_ns() // 1_000_000 + round(hours * HOUR_MS)


def checkpoint_twice(store, table):
    """Checkpoint the latest version and a following one, so that a cut can start the log at the former."""
    log = store.delta(table)
    log.update().write_checkpoint()
    set_properties(store.spark, store.uri, log.path, {"test.padding": str(log.newest().version)})
    log.update().write_checkpoint()
    log.update()


def cut_everything(store, tables=TABLES, min_version=2):
    """Cut the tables that have been written as if two hours had passed. The store needs `SHORT`."""
    for table in filter(store.has_table, tables):
        if store.delta(table).newest().version >= min_version:
            checkpoint_twice(store, table)
            assert cut_history(store, table, in_hours(2)).warning is None


def commit_versions(store, table):
    return sorted(int(name[:20]) for name in store.delta(table).file_names() if name[20:] == ".json")
