"""Detect a log truncation during a consumer run.

The run must not commit its offsets afterwards, because new messages reuse the truncated offsets.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Row

from commitlake.pipelines.errors import StoreError, TableMissingError
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CUTS


@dataclass(frozen=True)
class KnownTruncations:
    """The log truncations that had completed when a consumer started, kept to detect any later one.

    Attributes:
        snapshot: The snapshot that the run reads.
        rows: The transaction version and physical offset of each truncation.
    """

    snapshot: Snapshot
    rows: frozenset[Row]

    @classmethod
    def before(cls, snapshot: Snapshot) -> KnownTruncations:
        """Remember the truncations so far. Call this before reading the commit log from the snapshot."""
        recorded = _recorded(snapshot)
        # A truncation is recorded before it is applied, so exclude one that is still pending.
        pending = Snapshot(snapshot.store).transaction_version(COMMITLOG) + 1 if recorded else None
        return cls(snapshot, frozenset(row for row in recorded if row.append_seq != pending))

    def expect_no_other(self, now: Snapshot, group: str) -> None:
        """Raise StoreError if a later truncation affects the part of the log that the run has read."""
        others = frozenset(_recorded(now)) - self.rows
        if (
            others
            and min(truncation.physical_offset for truncation in others)
            < read_unverified_log_offsets(self.snapshot).next_offset
        ):
            raise StoreError(
                f"The log of {now.store.uri} was truncated while group {group} was reading it, or a truncation is "
                "pending, so the offsets were not committed. Run `replicate` to completion, then consume again.",
                code="LOG_TRUNCATED_DURING_CONSUME",
            )


def _recorded(snapshot: Snapshot) -> Sequence[Row]:
    try:
        return snapshot.rows(CUTS)
    except TableMissingError:  # no truncation can happen until the table is recreated
        return ()
