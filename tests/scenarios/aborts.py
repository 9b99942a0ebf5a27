"""Abort a command in this process at a chosen commit, which leaves the tables as a kill would.

This saves starting a JVM. Use `processes.kill_at` if the test needs what only a real kill leaves behind: an orphaned JVM,
staged files, or a lock that names a dead process.
"""

import itertools
import threading
from pathlib import Path
from typing import Any
from unittest.mock import patch

from commitlake.pipelines.storage.store import commit, table_commit
from tests.conftest import run_job
from tests.scenarios.processes import Moment, commit_count, data_files

ABORTED = 9


def abort_at(moment: Moment, table: Path, *arguments: object, nth: int = 1, altered: int = 0) -> None:
    """Run `commitlake …` and abort it before, during or after its nth write to a table.

    Every later commit fails too, so neither a concurrent thread nor a `finally` block can tidy up. The test fails unless
    the table's files prove the moment.

    Args:
        table: The table's directory.
        altered: The number of earlier commits that only change the table's properties.
    """
    save, commit_after = commit.save, table_commit.commit_after
    saves, aborted = itertools.count(1), threading.Event()

    def aborting_save(store: Any, write: Any, base: Any) -> Any:
        if Path(store.path(write.table)) != table or next(saves) != nth:
            return save(store, write, base)
        if moment is Moment.AFTER:
            save(store, write, base)
        aborted.set()
        if moment is Moment.DURING:
            save(store, write, base)  # writes the data files, and fails to commit them
        raise SystemExit(ABORTED)

    def commit_unless_aborted(*given: Any) -> Any:
        if aborted.is_set():
            raise SystemExit(ABORTED)
        return commit_after(*given)

    # An import creates the table, which is a commit too.
    commits, files = max(1, commit_count(table)), data_files(table)
    with (
        patch.object(commit, "save", aborting_save),
        patch.object(table_commit, "commit_after", commit_unless_aborted),
    ):
        run = run_job([str(argument) for argument in arguments])
    assert run.exit_status == ABORTED, run
    assert commit_count(table) - commits - altered == (nth if moment is Moment.AFTER else nth - 1)
    assert bool(data_files(table) - files) == (moment is not Moment.BEFORE or nth > 1)
