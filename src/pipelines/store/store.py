"""Version 0.1 import path. New code imports from `commitlake`."""

from commitlake.pipelines.storage.store import StoreTables as Store

__all__ = ["Store"]
