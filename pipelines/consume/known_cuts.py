"""A consumer beside a cut of the log: what it has read is not recorded, as other messages come to those offsets."""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Row

from commitlake.pipelines.errors import StoreError, TableMissingError
from commitlake.pipelines.store.head import head_as_found
from commitlake.pipelines.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, CUTS


@dataclass(frozen=True)
class KnownCuts:
    """The cuts that were made before a run read the log.

    at    the snapshot that the run reads
    rows  (commit number, physical offset) of each
    """

    at: Snapshot
    rows: frozenset[Row]

    @classmethod
    def before(cls, snapshot: Snapshot) -> "KnownCuts":
        """Those of a snapshot whose log has not been read yet."""
        recorded = _recorded(snapshot)
        # A cut is recorded before it is made: one that is still to be made is not known.
        to_come = Snapshot(snapshot.store).number(COMMITLOG) + 1 if recorded else None
        return cls(snapshot, frozenset(row for row in recorded if row.append_seq != to_come))

    def expect_no_other(self, now: Snapshot, group: str) -> None:
        """Raises StoreError where the log that was read has been cut since."""
        others = frozenset(_recorded(now)) - self.rows
        if others and min(cut.physical_offset for cut in others) < head_as_found(self.at).next_offset:
            raise StoreError(
                f"the log of {now.store.uri} was cut while group {group} read it, or a run of `replicate` is still to cut "
                "it. What the group has read is not recorded, as other messages come to those offsets. End that run, then "
                "run this again"
            )


def _recorded(snapshot: Snapshot) -> Sequence[Row]:
    try:
        return snapshot.rows(CUTS)
    except TableMissingError:  # nothing can be recorded there before it is made again
        return ()
