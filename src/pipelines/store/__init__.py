"""Version 0.1 import path. New code uses `commitlake.pipelines.store`."""

from commitlake.pipelines.store import Store

__all__ = ["Store"]
