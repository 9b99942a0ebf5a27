"""Versioned reads of a store's tables, and conflict-checked commits to them."""

from commitlake.pipelines.storage.store.store import StoreTables

Store = StoreTables  # its name in version 0.2

__all__ = ["Store", "StoreTables"]
