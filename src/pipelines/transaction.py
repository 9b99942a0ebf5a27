"""Version 0.1 import path. New code uses `commitlake.pipelines.transaction`."""

from commitlake.pipelines.transaction import TransactionState

__all__ = ["TransactionState"]
