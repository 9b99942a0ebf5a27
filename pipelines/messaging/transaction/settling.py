"""The conditions that are checked again before each append that ends transactions or counts checks."""

from dataclasses import dataclass

from pyspark.sql import functions as F

from commitlake.pipelines.messaging.transaction.batch_locks import BatchLeases, LockedRanges, locked_ranges
from commitlake.pipelines.messaging.transaction.halves import COMMIT
from commitlake.pipelines.storage.log.backlog import Selection, StagedRows
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class SettlingRun:
    """A run that settles half records.

    Attributes:
        ended_before: The `ended_leases` from before the states were looked up. A put since then makes any state but
            COMMIT stale.
    """

    run_id: str
    scratch: Scratch
    ended_before: BatchLeases | None = None

    def locked(self, snapshot: Snapshot) -> LockedRanges:
        return locked_ranges(snapshot, self.run_id, self.ended_before)


@dataclass
class ManyHalves(Selection):
    """More half records than the driver takes."""

    run: SettlingRun

    def is_overtaken(self, snapshot: Snapshot, staged: StagedRows) -> bool:
        """A put may also have leased a staged message. It then fences the log, which counts as an append."""
        if super().is_overtaken(snapshot, staged):
            return True
        locked = self.run.locked(snapshot)
        is_stale = (F.col("purpose") != COMMIT) & locked.cover(F.col("origin_offset"))
        return bool(locked) and not staged.rows.where(is_stale).isEmpty()
