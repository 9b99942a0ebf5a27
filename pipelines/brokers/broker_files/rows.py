"""Parse splits of segment files into commit log rows on the executors."""

from collections.abc import Iterator
from dataclasses import dataclass

import pyarrow as pa
from pyspark.sql.datasource import InputPartition

from commitlake.pipelines.brokers.broker_files.chain import RecordChain
from commitlake.pipelines.brokers.broker_files.columns import LogColumns
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.segments import Segment
from commitlake.pipelines.errors import StoreError


@dataclass(frozen=True)
class SegmentSplit(InputPartition):
    """One task's input: the records of a segment that start in [from_offset, to_offset).

    Attributes:
        from_offset: Must be a record boundary.
        skip_damage: Skip invalid data instead of stopping at it.
        is_surveyed: An earlier scan found records up to `to_offset`, so stopping sooner means that the file changed.
    """

    segment: Segment
    from_offset: int
    to_offset: int
    skip_damage: bool
    is_surveyed: bool


def piece_rows(
    directory: BrokerDirectory, piece: SegmentSplit, columns: LogColumns
) -> Iterator[pa.RecordBatch]:
    """Parse part of a segment file into Arrow batches. Raises StoreError if the file changed since it was scanned."""
    segment = piece.segment
    with directory.open(segment.path) as file:
        chain = RecordChain(
            file,
            segment,
            piece.from_offset - segment.start_offset,
            piece.to_offset - segment.start_offset,
            piece.skip_damage,
        )
        for piece_at, fields in chain.pieces():
            yield columns.of(fields, segment.start_offset, piece_at)
    found_at = segment.start_offset + chain.ended_at
    if piece.is_surveyed and (chain.stopped == "broken" or found_at != piece.to_offset):
        raise StoreError(
            f"{segment.path} changed while it was read: {chain.reason or 'an end-of-segment marker'} at offset {found_at}, "
            f"expected records up to {piece.to_offset}, as an earlier scan found. "
            "This append was not written; it is safe to retry.",
            code="BROKER_FILE_CHANGED",
        )
