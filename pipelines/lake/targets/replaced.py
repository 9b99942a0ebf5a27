"""The limits for the files that commits have replaced in keyed tables."""

HOUR_MS = 3_600_000
# A running query or job may read a file for this long after a commit replaced it.
MIN_KEPT_MS = HOUR_MS


def allowed_bytes(table_bytes: int) -> int:
    """Return the bytes of replaced files that keyed tables of this total size may hold after a cleanup.

    That leaves room, within 10 GB plus twice their size, for the time until the next cleanup and one more rewrite.
    """
    return 9 * 10**9 + table_bytes * 9 // 10
