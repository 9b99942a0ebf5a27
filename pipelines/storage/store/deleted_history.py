"""Judge a change whose writer was so slow that the commits since its base have been deleted.

An erasure and a short history delete old commit files, oldest first. The table's state then has to show what
those commits did.
"""

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import TableChange
from commitlake.pipelines.engine.spark_internals.files import length_of
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.times import system_time_ms


def state_incompatibility(change: TableChange, newest: DeltaSnapshot) -> str | None:
    """Like `incompatibility`, but compare the change's base with the latest version instead of reading the commits."""
    base = change.base
    if (newest.metadata, newest.protocol) != (base.metadata, base.protocol):
        return "changed the schema or properties of"
    try:
        before = [base.transaction_version(app_id) for app_id in change.versions]
    except Exception:  # they were never read, and reading them needs the deleted commits
        return "deleted the recent history of"
    if before != [newest.transaction_version(app_id) for app_id in change.versions]:
        return "committed the same transaction version in"
    current = {file.name: file.fields.get("deletionVector") for file in newest.all_files()}
    if any(current.get(file.name, False) != file.fields.get("deletionVector") for file in change.removed):
        return "removed the same data files from"
    return None


def was_committed(table: TableLog, change: TableChange, attempted_ms: int) -> bool:
    """Return whether the table's state includes a change, by the files that it adds.

    A change without such files counts as not committed, which is safe because its planner then reads the state again.

    Args:
        attempted_ms: The system time before the first attempt to commit it.

    Raises:
        StoreError: If the files are gone, and no record remains of whether a commit has replaced them.
    """
    newest, added = table.update(), {file.name for file in change.added}
    if added & {file.name for file in (*newest.all_files(), *newest.removed_files())}:
        return True
    listed_ms = min(version.removed_file_retention_ms for version in (change.base, newest))
    if not added or system_time_ms() - attempted_ms < listed_ms:
        return False
    # The cut deletes a replaced file before the commit that has removed it, so the files are checked last.
    if any(added & commit.removed_names for commit in newest.commits_after(change.base.version)):
        return True
    if all(length_of(table.spark, f"{table.path}/{name}") is not None for name in added):
        return False
    raise StoreError(
        f"This job was paused for longer than the history of {table.path} (see historyReservedTime), so it "
        "cannot tell whether its last commit succeeded. It has not repeated that commit. Run the job again; a put with "
        "the same batch id skips the messages that are already stored.",
        code="COMMIT_OUTCOME_UNKNOWN",
    )
