"""Raise a store's format version when it first uses a feature that earlier releases would misread."""

from commitlake.pipelines.storage.store.commit_safety import expect_safe_commits
from commitlake.pipelines.storage.store.format_version import (
    FORMAT_PROPERTY,
    supported_format,
)
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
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
    set_properties(
        store.spark,
        store.uri,
        store.path(STORE_SETTINGS),
        {FORMAT_PROPERTY: str(version)},
        lambda newest: supported_format(store.uri, newest.table_property(FORMAT_PROPERTY)) < version,
    )
    vars(store).pop("format_version", None)
    return True
