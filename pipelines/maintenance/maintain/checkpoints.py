"""Write a table's Delta checkpoint while other jobs go on committing to it."""

from collections.abc import Callable
from functools import partial

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import LogFiles, checkpoints_among
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.maintenance.erase.purge import WITH_REVEALING_STATISTICS
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.old_files import REDACTION_APP_ID, delete_files, history_before
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import TABLES, Table


def write_checkpoint(store: StoreTables, table: Table, min_commits: int, cleans_up: bool = False) -> bool:
    """Write a checkpoint if at least `min_commits` follow the last one, and return whether it did.

    In any case, `_last_checkpoint` then names the latest one. On a local disk, the store's writers wait only if the
    table's statistics can reveal erased data. The lock then keeps a checkpoint from landing after an erasure, even if its
    process is killed right after it.

    Args:
        cleans_up: Also let Delta delete the commits that are older than the table's `delta.logRetentionDuration`.
    """
    log = store.delta(table)
    newest, is_written = log.update(), False
    if newest.commits_since_checkpoint >= min_commits:
        store.expect_writable()
        is_concurrent = table in TABLES and table not in WITH_REVEALING_STATISTICS
        # Delta's own checkpoint follows its commit within the store's lock, so none is in progress for this version.
        pin = partial(under_lock, store.spark, store.uri, log.update) if is_concurrent else log.update
        # Hadoop renames a file and its checksum one after the other, so two writers of one checkpoint could mix theirs.
        lock_uri = log.path if is_concurrent else store.uri
        is_written = under_lock(store.spark, lock_uri, partial(_write, log, pin, min_commits, cleans_up))
        newest = log.update()
    files, (version, parts) = LogFiles(store.spark, log.path), newest.checkpoint()
    if files.hinted_version() < version:
        store.expect_writable()
        files.advance_hint(next(filter(files.is_intact, checkpoints_among(dict(parts))), None))
    return is_written


def _write(log: TableLog, pin: Callable[[], DeltaSnapshot], min_commits: int, cleans_up: bool) -> bool:
    written, outdated = pin(), list[int]()
    if written.commits_since_checkpoint < min_commits:
        return False
    while True:
        written.write_checkpoint(cleans_up)
        # An erasure commits its redaction before it lists the log. If there is none yet, it will see this checkpoint.
        newest = log.update()
        if newest.transaction_version(REDACTION_APP_ID) == written.transaction_version(REDACTION_APP_ID):
            break
        outdated.append(written.version)
        written = pin()
    if outdated:
        prefixes = tuple(f"{version:020d}.checkpoint." for version in outdated)
        names = history_before(log.spark, log.path, written.version)
        delete_files(
            log.spark, f"{log.path}/_delta_log", (name for name in names if name.startswith(prefixes))
        )
    if newest.checkpoint_version < written.version:  # with its cleanup, Delta only logs a failure
        written.write_checkpoint()
    return True
