"""Raise a store's format version when it first uses a feature that earlier releases would misread."""

from commitlake.pipelines.engine.spark_internals.conflicts import is_conflict
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.storage.store.commit import ATTEMPTS
from commitlake.pipelines.storage.store.commit_safety import expect_safe_commits
from commitlake.pipelines.storage.store.format_version import (
    FORMAT_PROPERTY,
    FORMAT_VERSION,
)
from commitlake.pipelines.storage.store.lock import under_lock
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import STORE_SETTINGS


def current_format(store: StoreTables) -> int:
    """Read the store's format version. `StoreTables.format_version`, by contrast, is read once and cached."""
    return store.snapshot().format_version


def require_format(store: StoreTables, version: int) -> bool:
    """Raise the store's format to at least `version`, and return whether it was lower. Idempotent and irreversible.

    Call it before the feature's first write, and outside a planner. Jobs of an earlier release then fail with
    STORE_FORMAT_UNSUPPORTED at their next commit, even if they are already running.

    Raises:
        StoreError: If the store is on storage without atomic commits, which only formats 1 and 2 tolerate.
    """
    if current_format(store) >= version:
        return False
    store.expect_writable()
    expect_safe_commits(store.spark, store.uri, version)
    table = delta_table(store.path(STORE_SETTINGS))

    def raise_if_lower() -> None:
        if current_format(store) < version:
            store.spark.sql(f"ALTER TABLE {table} SET TBLPROPERTIES ('{FORMAT_PROPERTY}' = '{version}')")

    for _ in range(ATTEMPTS):
        try:
            under_lock(store.spark, store.uri, raise_if_lower)
        except Exception as failure:
            if not is_conflict(failure):
                raise
        else:
            vars(store).pop("format_version", None)
            return True
    raise CommitConflictError(
        f"All {ATTEMPTS} attempts to raise the store's format conflicted with another writer; it is safe to retry."
    )


def follow_format(slave: StoreTables, master: StoreTables) -> None:
    """Give a slave its master's format, if the master uses a feature that needs more than a new store's.

    Call it after pinning the master's tables and before copying from them.
    """
    version = current_format(master)
    if version > FORMAT_VERSION:
        require_format(slave, version)
