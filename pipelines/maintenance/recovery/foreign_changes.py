"""Undo another tool's change of a table's rows, or accept it if the earlier rows are gone."""

from collections.abc import Sequence
from functools import partial

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_files import TableFiles
from commitlake.pipelines.engine.spark_internals.delta_transaction import TableChange
from commitlake.pipelines.maintenance.recovery.truncation import with_deletes_allowed
from commitlake.pipelines.storage.store.foreign_changes import blocking_change
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS, app_id
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import commit_change
from commitlake.schemas import COMMITLOG, Table


def undo_foreign_change(store: StoreTables, table: Table) -> bool:
    """Return to the data files from before a foreign change. Returns False if they no longer exist."""
    log = store.delta(table)
    if (change := blocking_change(table, log.update())) is None:
        return True
    before = log.at_version(change.version - 1) if change.version else None
    if before is None or TableFiles(store.spark, log.path).damaged_data(before):
        return False
    _commit_files(store, table, before.all_files())
    return True


def accept_foreign_change(store: StoreTables, table: Table) -> None:
    """Keep a table's rows as another tool has left them, and let jobs use it again."""
    _commit_files(store, table, store.delta(table).update().all_files())


def _commit_files(store: StoreTables, table: Table, wanted: Sequence[AddAction]) -> None:
    """Make `wanted` the table's data files, in a commit with a transaction version of commitlake's."""
    log, application = store.delta(table), app_id(table, ALL_GROUPS if table.numbered_by == "group" else "")

    def commit() -> None:
        newest = log.update()
        current, kept = ({_identity(file): file for file in files} for files in (newest.all_files(), wanted))
        change = TableChange(
            newest,
            "rewrite",
            removed=[file for identity, file in current.items() if identity not in kept],
            marked=[file for identity, file in kept.items() if identity not in current],
            versions={application: newest.transaction_version(application) + 1},
        )
        commit_change(log, change, is_repair=True)

    store.expect_writable()
    locked = (
        partial(with_deletes_allowed, store)
        if table is COMMITLOG
        else partial(under_lock, store.spark, store.uri)
    )
    locked(commit)


def _identity(file: AddAction) -> tuple[str, str]:
    return file.name, str(file.fields.get("deletionVector"))
