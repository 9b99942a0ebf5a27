"""How long the decision to call some messages stays valid."""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.storage.encodings.cancel_claims import cancel_claim
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# A group whose oldest messages keep getting too old has this long for calls before it decides again.
MIN_SECONDS = 2.0
# With `newest_only`, buffered messages are compared with a grown log after this long, or else after this many times the
# duration of their decision, so that the searches leave most of the time to calls.
RECHECK_SECONDS, RECHECK_FACTOR = 5.0, 10


@dataclass(frozen=True)
class Clearance:
    """The conditions under which some fetched messages need no further check before their calls.

    Attributes:
        checked_to: The last append of the log that was searched for cancellations.
        too_old_ms: When the first of them gets too old.
        granted_at: The `time.monotonic` of the decision.
        searched_to: With `newest_only`, the last append that was searched for newer messages.
        recheck_at: The `time.monotonic` from which later records must be searched too.
    """

    checked_to: int
    too_old_ms: float = math.inf
    granted_at: float = field(default_factory=time.monotonic)
    searched_to: float = math.inf
    recheck_at: float = math.inf

    def __and__(self, other: Clearance) -> Clearance:
        return Clearance(
            min(self.checked_to, other.checked_to),
            min(self.too_old_ms, other.too_old_ms),
            min(self.granted_at, other.granted_at),
            min(self.searched_to, other.searched_to),
            min(self.recheck_at, other.recheck_at),
        )

    def after_search(self, snapshot: Snapshot, began: float) -> Clearance:
        """Note a search for newer messages that `began` at a `time.monotonic`."""
        seconds = max(RECHECK_SECONDS, RECHECK_FACTOR * (self.granted_at - began))
        return replace(self, searched_to=last_append(snapshot), recheck_at=self.granted_at + seconds)

    def is_void(self, snapshot: Snapshot, group: str, rows: Sequence[pa.RecordBatch], now_ms: int) -> bool:
        """Return whether buffered messages need a new decision, for any reason."""
        return (
            self.expires_at(now_ms) <= time.monotonic()
            or (self.recheck_at <= time.monotonic() and self.searched_to < last_append(snapshot))
            or self.is_revoked(snapshot, group, rows)
        )

    def expires_at(self, now_ms: int) -> float:
        """Return the `time.monotonic` from which the messages' ages must be checked again."""
        return max(time.monotonic() + (self.too_old_ms - now_ms) / 1_000, self.granted_at + MIN_SECONDS)

    def may_be_revoked(self, snapshot: Snapshot, group: str) -> bool:
        """Return False if metadata shows that no message has been cancelled in a group since."""
        if last_append(snapshot) <= self.checked_to:
            return False
        if snapshot.listed_files(COMMITLOG) is None:
            return not snapshot.read(COMMITLOG, self._new_cancellations(group)).isEmpty()
        return snapshot.may_have(COMMITLOG, self._new_cancellations(group))

    def is_revoked(self, snapshot: Snapshot, group: str, rows: Sequence[pa.RecordBatch]) -> bool:
        """Return whether one of the messages may have been cancelled since.

        It avoids Spark jobs, and so the log's end offsets, because a job can wait many seconds for a task slot.
        """
        if not rows or not self.may_be_revoked(snapshot, group):
            return False
        origins = pa.concat_arrays([origins_of(each) for each in rows])
        near = between("origin_offset", *pc.min_max(origins).as_py().values())
        found = snapshot.read_few(COMMITLOG, self._new_cancellations(group) & near)
        return found is None or bool(pc.any(pc.is_in(found["origin_offset"], origins)).as_py())

    def _new_cancellations(self, group: str) -> RowFilter:
        return between("append_seq", self.checked_to + 1) & one_of(
            "claim", (cancel_claim(None), cancel_claim(group))
        )


def origins_of(rows: pa.RecordBatch | pa.Table) -> pa.Array:
    """Return the offset at which each log row's message was first stored."""
    return pc.coalesce(rows["origin_offset"], rows["physical_offset"])


def last_append(snapshot: Snapshot) -> int:
    return snapshot.transaction_version(COMMITLOG)
