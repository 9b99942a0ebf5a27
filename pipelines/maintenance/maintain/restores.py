"""Recognize a table that waits for a RESTORE, which needs the files that its latest version lacks."""

from commitlake.pipelines.storage.store.log_offsets import has_expired_since_bounds
from commitlake.pipelines.storage.store.planned import has_lost_rows
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, QUEUE_BOUNDS, Table


def awaits_restore(snapshot: Snapshot, table: Table) -> bool:
    """Return whether writers fail with an error that tells the user to undo another tool's change of the table."""
    if table is not QUEUE_BOUNDS:
        return table is COMMITLOG and has_lost_rows(snapshot)
    commits = snapshot.store.delta(table).newest().commits_after(-1)
    last_change = next((each.info.operation for each in commits if each.changes_rows), None)
    return last_change == "RESTORE" and has_expired_since_bounds(snapshot)
