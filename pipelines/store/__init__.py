"""The storage layer: versioned reads of a store's tables, and conflict-checked commits to them."""

from commitlake.pipelines.store.store import Store

__all__ = ["Store"]
