"""How long the decision to call some messages stays valid."""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.storage.encodings.cancel_claims import cancel_claim
from commitlake.pipelines.storage.log.cancelled import cancellation_count
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.store.row_filter import between, equal_to, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# A group whose oldest messages keep getting too old has this long for calls before it decides again.
MIN_SECONDS = 2.0


@dataclass(frozen=True)
class Clearance:
    """The conditions under which some fetched messages need no further check before their calls.

    Attributes:
        cancellations: The `cancellation_count` that was checked.
        too_old_ms: When the first of them gets too old.
        granted_at: The `time.monotonic` of the decision.
    """

    cancellations: int
    too_old_ms: float = math.inf
    granted_at: float = field(default_factory=time.monotonic)

    def __and__(self, other: Clearance) -> Clearance:
        return Clearance(
            min(self.cancellations, other.cancellations),
            min(self.too_old_ms, other.too_old_ms),
            min(self.granted_at, other.granted_at),
        )

    def expires_at(self, now_ms: int) -> float:
        """Return the `time.monotonic` from which the messages' ages must be checked again."""
        return max(time.monotonic() + (self.too_old_ms - now_ms) / 1_000, self.granted_at + MIN_SECONDS)

    def is_revoked(self, snapshot: Snapshot, group: str, rows: Sequence[pa.RecordBatch]) -> bool:
        """Return whether one of the messages may have been cancelled since. It runs no Spark job."""
        if not rows or cancellation_count(snapshot) == self.cancellations:
            return False
        origins = pa.concat_arrays([origins_of(each) for each in rows])
        new = (
            equal_to(topic=CANCELLATION_TOPIC)
            & between("queue_offset", self.cancellations)
            & between("origin_offset", *pc.min_max(origins).as_py().values())
            & one_of("claim", (cancel_claim(None), cancel_claim(group)))
        )
        found = snapshot.read_few(COMMITLOG, new)
        return found is None or bool(pc.any(pc.is_in(found["origin_offset"], origins)).as_py())


def origins_of(rows: pa.RecordBatch) -> pa.Array:
    """Return the offset at which each log row's message was first stored."""
    return pc.coalesce(rows["origin_offset"], rows["physical_offset"])
