"""Follow the snapshots that a connector sends, which fill a table over several rounds."""

from dataclasses import dataclass, replace

from commitlake.pipelines.lake.feeds.model.events import RowEvent, Span
from commitlake.pipelines.lake.feeds.model.units import NEVER, NO_STAMP, Offset, SourceMs, Stamp

# The bits of a snapshot's rows, by Debezium's `source.snapshot`. A table's only row is its first or its last, not both.
_FIRST, _MIDDLE, _LAST = 1, 2, 4
MARKERS = {
    "first": _FIRST,
    "first_in_data_collection": _FIRST,
    "true": _MIDDLE,
    "last_in_data_collection": _LAST,
    "last": _LAST,
}
# A table's earlier snapshot has had a first row. Not every connector marks it.
_MARKS_FIRST = 8
# An incremental snapshot has no end marker, so it counts as ended after a pause of this length.
QUIET_MS = 60_000


@dataclass(frozen=True)
class Filling:
    """The snapshot messages that a table has applied since it was last empty.

    Attributes:
        offset: Like `stamp`, the greatest of those messages.
        incremental_ms: When the last row of an incremental snapshot was read.
        markers: The bits of the rows of the snapshot that has replaced the table.
    """

    offset: Offset = NEVER
    stamp: Stamp = NO_STAMP
    incremental_ms: SourceMs = NEVER
    markers: int = 0

    @property
    def is_partial(self) -> bool:
        """Whether the snapshot is known to lack its first or last row. Debezium does not resume a blocking snapshot."""
        has_ends = self.markers & _FIRST and self.markers & _LAST
        return bool(self.markers & _MIDDLE and self.markers & (_FIRST | _MARKS_FIRST) and not has_ends)

    def emptied(self) -> Filling:
        """Return the state after a truncation, or at the start of a snapshot that replaces the table."""
        return Filling(markers=_MARKS_FIRST if self.markers & (_FIRST | _MARKS_FIRST) else 0)

    def with_messages(self, span: Span) -> Filling:
        return replace(
            self, offset=max(self.offset, span.last_offset), stamp=max(self.stamp, span.last_stamp)
        )

    def with_rows(self, event: RowEvent) -> Filling:
        """Add rows that were read from the table. An incremental snapshot supplies those that an earlier one lacks."""
        later = self.with_messages(event.span)
        if event.is_snapshot:
            return replace(later, markers=self.markers | event.markers)
        return replace(later, incremental_ms=max(self.incremental_ms, event.span.last_ms), markers=0)

    def precedes(self, offset: int, stamp: int, time_ms: int) -> bool:
        """Return whether a change of the table's database shows that the snapshot has ended.

        Only an incremental snapshot lets changes through. Topics and queues overtake each other on their way to the log, so
        the offsets decide only if the stamps cannot.
        """
        is_later = (
            (stamp, offset) > (self.stamp, self.offset) if stamp and self.stamp else offset > self.offset
        )
        return is_later and (self.incremental_ms == NEVER or time_ms >= self.incremental_ms + QUIET_MS)
