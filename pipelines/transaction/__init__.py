"""Transactional messages: half messages stay invisible until they are committed, rolled back or discarded."""

from commitlake.pipelines.transaction.state import TransactionState

__all__ = ["TransactionState"]
