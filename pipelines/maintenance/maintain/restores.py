"""Recognize a table that waits for a RESTORE or a repair, which needs the files that its latest version lacks."""

from commitlake.pipelines.storage.store.foreign_changes import blocking_change
from commitlake.pipelines.storage.store.log_offsets import has_expired_since_bounds
from commitlake.pipelines.storage.store.planned import has_lost_rows
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, QUEUE_BOUNDS, TABLES_BY_NAME, Table


def awaits_restore(snapshot: Snapshot, table: Table) -> bool:
    """Return whether writers fail with an error that tells the user to undo another tool's change of the table."""
    newest = snapshot.store.delta(table).newest()
    if table.name in TABLES_BY_NAME and blocking_change(table, newest) is not None:
        return True
    if table is not QUEUE_BOUNDS:
        return table is COMMITLOG and has_lost_rows(snapshot)
    commits = newest.commits_after(-1)
    last_change = next((each.info.operation for each in commits if each.changes_rows), None)
    return last_change == "RESTORE" and has_expired_since_bounds(snapshot)
