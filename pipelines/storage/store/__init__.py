"""Versioned reads of a store's tables, and conflict-checked commits to them."""

from commitlake.pipelines.storage.store.store import Store

__all__ = ["Store"]
