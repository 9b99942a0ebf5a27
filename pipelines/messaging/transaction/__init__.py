"""Transactional messages. Until it is committed, such a message is a "half message" that consumers cannot see."""

from commitlake.pipelines.messaging.transaction.state import TransactionState

__all__ = ["TransactionState"]
