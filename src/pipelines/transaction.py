"""Version 0.1 import path. New code imports from `commitlake`."""

from commitlake.pipelines.messaging.transaction import TransactionState

__all__ = ["TransactionState"]
