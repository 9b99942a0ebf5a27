"""Give up a commit that a power cut has left empty, and that cannot be reconstructed.

A commit that changes nothing takes its place, so that the table's versions stay consecutive.
"""

import uuid
from collections.abc import Collection, Iterable, Mapping
from typing import Any
from urllib.parse import unquote

from commitlake.pipelines.engine.spark_internals.delta_files import TableFiles
from commitlake.pipelines.storage.store.foreign_changes import is_own_application
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import COMMITLOG, RUN_RECORDS, Table

# The token of the commit that stands for a lost one.
LOST_COMMIT = "lost commit"


def builds_on_lost_commit(
    table: str, versions: Mapping[str, int], files: Collection[str], later: Iterable[Mapping[str, Any]]
) -> bool:
    """Return whether later actions presuppose a lost commit. Without it, the table would have a gap or duplicates.

    Args:
        versions: The transaction versions before the lost commit.
        files: The names of the data files before it.
    """
    versions, files = dict(versions), set(files)
    for action in later:
        if "add" in action:
            files.add(unquote(action["add"]["path"]))
        elif "remove" in action and unquote(action["remove"]["path"]) not in files:
            return True
        elif "txn" in action and is_own_application(table, name := action["txn"]["appId"]):
            if action["txn"]["version"] > versions.get(name, -1) + 1:
                return True
            versions[name] = action["txn"]["version"]
    return False


def can_give_up(store: StoreTables, table: Table, files: TableFiles, version: int) -> bool:
    """Return whether a commit is empty or only recorded a run, and the table is consistent without it.

    Earlier commits must be readable.
    """
    if version == 0 or not (files.is_empty_commit(version) or table in RUN_RECORDS):
        return False
    later = [action for each in files.commits if each > version for action in files.actions(each) or ()]
    if not later:
        return True
    before = store.delta(table).at_version(version - 1)
    return before is not None and not builds_on_lost_commit(
        table.name, before.transaction_versions(), [file.name for file in before.all_files()], later
    )


def placeholder(version: int) -> list[dict[str, Any]]:
    """Return the actions of a commit that stands for a lost one."""
    info = {
        "timestamp": system_time_ms(),
        "operation": "WRITE",
        "operationParameters": {},
        "readVersion": version - 1,
        "userMetadata": LOST_COMMIT,
        "txnId": str(uuid.uuid4()),
    }
    return [{"commitInfo": info}]


def has_lost_its_end(snapshot: Snapshot) -> bool:
    """Return whether the log's last commit was given up, so that other tables may refer to messages that it lacks."""
    return snapshot.last_token(COMMITLOG) == LOST_COMMIT
