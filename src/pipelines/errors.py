"""Version 0.1 import path. New code imports from `commitlake`."""

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.errors import CommitConflictError as HeadMoved
from commitlake.pipelines.errors import TableMissingError as TableMissing

__all__ = ["BadInput", "HeadMoved", "StoreError", "TableMissing"]
