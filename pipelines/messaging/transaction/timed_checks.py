"""The names that the cycle imports."""

from commitlake.pipelines.messaging.transaction.state_source import warn_of_missing_checker

__all__ = ["warn_of_missing_checker"]
