"""The values of `skips.reason`."""

from enum import StrEnum


class SkipReason(StrEnum):
    """Why a group has left a message out. If several reasons apply, the first one is recorded."""

    CANCELLED = "cancelled"
    TOO_OLD = "too_old"
    REPLACED = "replaced"
    # The message's key lagged, and then the group narrowed its filter, or was reset or unsubscribed.
    FILTERED = "filtered"
    PASSED = "passed"
