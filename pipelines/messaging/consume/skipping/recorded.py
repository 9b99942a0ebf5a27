"""A client's rows in `skips`. A skip is final until a reset, even if its offset was not committed or the options change."""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from commitlake.pipelines.engine.runtime.row_functions import with_values
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.log.cancelled_origins import rows_among
from commitlake.pipelines.storage.log.claims import Span, spans_of_offsets
from commitlake.pipelines.storage.store.row_filter import RowFilter, equal_to, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import SKIPS


class RecordedSkips:
    """Reads the table only if the client has any rows in it, so that other groups never open it in a poll.

    Attributes:
        has_any: False if the client had no row when it took its queues, and has written none since.
    """

    def __init__(self, group: str, client_id: str) -> None:
        self._own = {"group": group, "client_id": client_id}
        self._share: object = None
        self.has_any = False

    def follow(self, snapshot: Snapshot, share: object) -> None:
        """Begin a read. `share` changes whenever the client may have taken over another run's queues."""
        if share != self._share:
            self.has_any = snapshot.may_have(SKIPS, equal_to(group=self._own["group"]))
            self._share = share

    def may_have(self, snapshot: Snapshot, spans: Sequence[Span]) -> bool:
        """Return False if metadata shows that no record in these ranges of the log was skipped."""
        return self.has_any and snapshot.may_have(SKIPS, self._within(spans))

    def are_recorded(self, snapshot: Snapshot, offsets: np.ndarray, generations: np.ndarray) -> np.ndarray:
        """Return whether each record has been skipped in its queue's generation."""
        is_recorded = np.zeros(len(offsets), bool)
        if self.has_any and self.may_have(snapshot, spans := spans_of_offsets(offsets)):
            rows = rows_among(snapshot, SKIPS, self._within(spans), "source_offset", offsets, "generation")
            skipped, skipped_in = (each.to_numpy() for each in rows.columns)
            for generation in np.unique(generations):
                is_recorded |= (generations == generation) & np.isin(
                    offsets, skipped[skipped_in == generation]
                )
        return is_recorded

    def rows_for(self, skipped: pa.Table, now_ms: int) -> pa.Table:
        """Complete new rows, which have `source_offset`, `origin_offset`, `generation` and `reason`."""
        return with_values(skipped.sort_by("source_offset"), **self._own, skipped_ms=now_ms).select(
            SKIPS.names
        )

    def _within(self, spans: Sequence[Span]) -> RowFilter:
        """A `passed` row of the current generation is void, because its reset has not happened."""
        reasons = one_of("reason", (str(each) for each in SkipReason if each is not SkipReason.PASSED))
        return equal_to(**self._own) & reasons & RowFilter({"source_offset": spans})
