"""Transaction states reported by producers."""

from enum import Enum


class TransactionState(Enum):
    """The outcome of a transaction, as returned by a local transaction function or a checker."""

    COMMIT = "COMMIT"
    ROLLBACK = "ROLLBACK"
    UNKNOWN = "UNKNOWN"
