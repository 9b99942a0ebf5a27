"""Tell a store's appends from those of its backups, which reuse the same table id, transaction versions and offsets.

Each backup starts a branch of the log, which has the appends that the backup takes if it is used as a store. Its manifest
lists that branch after those of its source. Unlike a record or a Delta commit, the list never expires.
"""

import hashlib
import json
from collections.abc import Sequence
from typing import NamedTuple

from commitlake.pipelines.engine.spark_internals.files import length_of, read_text
from commitlake.pipelines.storage.store.backup_switch import BACKUP_FILE
from commitlake.pipelines.storage.store.snapshot import OpenStore


class LogBranch(NamedTuple):
    """The appends to one copy of a log after the transaction version `after_append_seq`."""

    id: str
    after_append_seq: int


def read_branches(store: OpenStore) -> Sequence[LogBranch]:
    """Return the branches that a store descends from, oldest first. Empty unless the store began as a backup."""
    if length_of(store.spark, path := store.path_of(BACKUP_FILE)) is None:
        return []
    text = read_text(store.spark, path) or ""
    try:
        return [LogBranch(**each) for each in json.loads(text)["branches"]]
    except KeyError, ValueError:
        # The manifest is damaged or of an earlier release, so no append is known to be shared with its source.
        return [LogBranch(hashlib.sha256(text.encode()).hexdigest(), -1)]


def branch_of(store: OpenStore, append_seq: int) -> str:
    """Return the id of the branch that has a transaction version of the log, or "" for the original store."""
    return next(
        (each.id for each in reversed(read_branches(store)) if each.after_append_seq < append_seq), ""
    )
