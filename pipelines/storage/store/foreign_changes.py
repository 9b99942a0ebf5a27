"""Detect rows that another tool has changed in a store's table, as with INSERT, UPDATE, DELETE or MERGE.

Each of commitlake's commits that changes rows sets a transaction version that is named after the table. A change without
one is foreign. Jobs stop at it, so it stays among the table's latest commits until it is undone.
"""

import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.errors import DamagedTableError
from commitlake.schemas import COMMITLOG, CUT_ROWS, DERIVED, PROGRESS, REJECTED_MESSAGES, Table

# Jobs rebuild the first of these from the log, and only add rows to the others.
_TOLERANT = (*DERIVED, PROGRESS, CUT_ROWS, REJECTED_MESSAGES)


@dataclass(frozen=True)
class ForeignChange:
    """The first commit in which another tool changed a table's rows. The version before it has commitlake's rows.

    Attributes:
        operation: The operation in its commitInfo, such as UPDATE.
    """

    version: int
    operation: str

    def __str__(self) -> str:
        return f"another tool changed its rows in version {self.version} ({self.operation or 'a commit'})"


_examined: WeakKeyDictionary[DeltaSnapshot, ForeignChange | None] = WeakKeyDictionary()


def is_own_application(table_name: str, app_id: str) -> bool:
    """Return whether a Delta `txnAppId` numbers commitlake's writes to a table, or to one group's rows in it."""
    return app_id.partition(":")[0] == table_name


def first_foreign_change(table_name: str, newest_first: Iterable[DeltaCommit]) -> ForeignChange | None:
    """Find the first foreign change since commitlake's last write that no RESTORE has undone.

    A RESTORE itself does not count, because it returns to rows that commitlake has written.
    """
    found, restored = None, None
    for commit in newest_first:
        if restored is not None and commit.version > restored:
            continue
        if any(is_own_application(table_name, app_id) for app_id in commit.app_ids):
            break
        if commit.info.operation == "RESTORE":
            restored = commit.restored_version
        elif commit.changes_rows:
            found = ForeignChange(commit.version, commit.info.operation)
    return found


def foreign_change(table: Table, version: DeltaSnapshot) -> ForeignChange | None:
    """Return the foreign change that a version of a table includes, if any. Each version is examined once."""
    if version not in _examined:
        _examined[version] = first_foreign_change(table.name, version.commits_after(-1))
    return _examined[version]


def blocking_change(table: Table, version: DeltaSnapshot) -> ForeignChange | None:
    """Like `foreign_change`, but only if jobs cannot use the table until `validate --repair` has undone it."""
    if table.numbered_by == "nothing" or table in _TOLERANT:
        return None
    found = foreign_change(table, version)
    if found is not None and table is COMMITLOG and version.lost_rows(table.name, "physical_offset"):
        return None  # planned.py reports a log that has lost rows
    return found


def expect_no_foreign_change(uri: str, table: Table, version: DeltaSnapshot) -> None:
    """Raise DamagedTableError if a version of a table in the store at `uri` has a `blocking_change`."""
    if (found := blocking_change(table, version)) is not None:
        raise DamagedTableError(
            f"The table {table.name} cannot be used, because {found}. Only commitlake may write to a store's tables. Run "
            f"`commitlake validate --store {shlex.quote(uri)} --repair` to undo that change, then retry."
        )
