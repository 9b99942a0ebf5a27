"""Apply a scrub to a table by replacing only the data files that hold affected rows, each with one new file.

The new files are written without the store's lock and committed in a separate, short transaction. Concurrent appends
therefore never make the work start over. That commit takes the table's next transaction version, so a job that planned a
write from the old rows conflicts and plans again.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import DataFiles, TableChange
from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import CommitConflictError, StoreError
from commitlake.pipelines.maintenance.erase.file_search import current_files_holding
from commitlake.pipelines.maintenance.erase.scrubs import Scrub
from commitlake.pipelines.maintenance.recovery.truncation import APPEND_ONLY, with_deletes_allowed
from commitlake.pipelines.storage.dispatch.layout import in_format_for
from commitlake.pipelines.storage.log.sorted_files import SORTED_TAG, sorted_file_session
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.old_files import FENCE_PROPERTY, REDACTION_APP_ID
from commitlake.pipelines.storage.store.snapshot import app_id
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import commit_change
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.pipelines.storage.store.tickets import scope_of
from commitlake.pipelines.storage.store.turns import Turn, retry_in_turn
from commitlake.schemas import COMMITLOG, DERIVED

# Files written per core between commits, which bounds the work lost to an interruption or a conflict.
FILES_PER_CORE = 8


@dataclass(frozen=True)
class Rewritten:
    """The number of data files that were replaced, and their size in bytes."""

    files: int = 0
    size_bytes: int = 0

    def __add__(self, other: Rewritten) -> Rewritten:
        return Rewritten(self.files + other.files, self.size_bytes + other.size_bytes)


def apply_scrub(store: StoreTables, scrub: Scrub) -> Rewritten:
    """Clean a table's current version. Idempotent, and safe to run concurrently with other jobs.

    Raises:
        CommitConflictError: If other jobs kept replacing the same files.
    """
    total, is_fenced = Rewritten(), not scrub.fences
    if not store.has_table(scrub.table):
        return total
    # Importing into an empty store depends on its log having no transaction version.
    if scrub.table is COMMITLOG and store.snapshot().transaction_version(COMMITLOG) < 0:
        return total

    def clean(turn: Turn) -> None:
        nonlocal total, is_fenced
        newest = store.delta(scrub.table).newest()
        expected = newest.transaction_version(_app_id(scrub))
        names = current_files_holding(store.spark, newest, scrub.hits)
        if not names and is_fenced:
            return
        store.expect_writable()
        turn.claim([scope_of(scrub.table)])
        size, is_undisturbed = FILES_PER_CORE * store.spark.sparkContext.defaultParallelism, True
        for start in range(0, max(len(names), 1), size):
            replaced, found = _replace(store, scrub, names[start : start + size])
            is_undisturbed &= found == expected
            total, expected, is_fenced = total + replaced, found + 1, True
        if not is_undisturbed:  # the other job may have written from the old rows
            turn.end()  # it cannot do so again, so nobody needs to wait for the next search
            raise CommitConflictError(f"Another job wrote to {scrub.table.name} after it was searched.")

    retry_in_turn(store, clean)
    return total


def _app_id(scrub: Scrub) -> str:
    """Return the application id that the table's writers compete for. History tables have none of their own."""
    return REDACTION_APP_ID if scrub.table.numbered_by == "nothing" else app_id(scrub.table)


def _replace(store: StoreTables, scrub: Scrub, names: Sequence[str]) -> tuple[Rewritten, int]:
    """Replace the named files in one commit. Also returns the table's transaction version before that commit."""
    old: list[AddAction] = []
    new: list[AddAction] = []
    fence = None
    if names:
        writing = DataFiles(store.spark, store.delta(scrub.table).update())
        fence, old = writing.base.table_property(FENCE_PROPERTY), _named(writing.base, names)
        session = sorted_file_session(store) if scrub.table is COMMITLOG else cloned(store.spark)
        with spark_thread_pool(session, session.sparkContext.defaultParallelism) as pool:
            for written in pool.map(partial(_write_cleaned, session, writing, scrub), old):
                new += written
    commit = partial(_commit, store, scrub, old, new, fence)
    if old and scrub.table is COMMITLOG:
        found = with_deletes_allowed(store, commit)
    else:
        found = under_lock(store.spark, store.uri, commit)
    return Rewritten(len(old), sum(file.size for file in old)), found


def _named(version: DeltaSnapshot, names: Sequence[str]) -> list[AddAction]:
    wanted = set(names)
    files = [file for file in version.all_files() if file.base_name in wanted]
    if len(files) < len(wanted):
        raise CommitConflictError("Another job replaced a file that holds erased rows.")
    return files


def _write_cleaned(session: SparkSession, files: DataFiles, scrub: Scrub, file: AddAction) -> list[AddAction]:
    """Write the cleaned rows of one file in a single task, which keeps the table's layout."""
    stored = files.read(session, [file])
    rows = scrub.cleaned(scrub.with_hits(stored)).select(*stored.columns).coalesce(1)
    if scrub.table in DERIVED:
        rows = in_format_for(file.stats.get("numRecords", 0), rows)
    written = files.write(rows.sortWithinPartitions(*scrub.order) if scrub.order else rows)
    if scrub.table is not COMMITLOG:
        return [each for each in written if each.stats.get("numRecords") != 0]
    counts: list[Any] = [each.stats.get("numRecords") for each in (file, *written)]
    if None not in counts and counts[0] != sum(counts[1:]):
        raise StoreError(
            f"Redacting {file.base_name} of commitlog wrote {sum(counts[1:])} rows, but the file should have "
            f"{counts[0]}. It was kept; run `commitlake validate --full` to check it.",
            code="COMMIT_MISMATCH",
        )
    return [each.updated(tags={SORTED_TAG: ",".join(scrub.order)}) for each in written]


def _commit(
    store: StoreTables, scrub: Scrub, old: Sequence[AddAction], new: Sequence[AddAction], fence: str | None
) -> int:
    """Commit the replacement on top of the latest version, and return the transaction version that it found."""
    table = store.delta(scrub.table)
    newest = table.update()
    found = newest.transaction_version(_app_id(scrub))
    if scrub.table is COMMITLOG:
        # Only the log's last commit is ever verified, so this one would hide a damaged append.
        if read_log_offsets(store.snapshot()).append_seq != found:
            raise CommitConflictError("Another job appended to the log.")
        if old and newest.table_property(APPEND_ONLY) == "true":
            raise CommitConflictError("Another job made the log append-only again.")
    versions = {_app_id(scrub): found + 1}
    if old:
        if newest.table_property(FENCE_PROPERTY) != fence:
            raise CommitConflictError("Another job purged the table's uncommitted files.")
        _named(newest, [file.base_name for file in old])
        versions[REDACTION_APP_ID] = found + 1
    # The statistics of the old files may quote the erased values.
    removed = [file.updated(stats=None) for file in old]
    # After a "rewrite", Delta would replay the whole log to compute the checksum file.
    commit_change(table, TableChange(newest, "overwrite", new, removed, versions))
    return found
