"""Look up which of a batch's messages are cancelled in a group. A few cancellations need no Spark job."""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.storage.encodings.cancel_claims import cancel_claim
from commitlake.pipelines.storage.log.cancelled import cancellation_count
from commitlake.pipelines.storage.log.claims import Span, at_offsets, spans_of_offsets
from commitlake.pipelines.storage.store.progress import dispatched, undispatched
from commitlake.pipelines.storage.store.row_filter import RowFilter, between, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CLAIMS, COMMITLOG, Table


def may_be_cancelled(snapshot: Snapshot, group: str, spans: Sequence[Span]) -> bool:
    """Return False if metadata shows that no record in these ranges of the log is cancelled in a group."""
    if not spans or not cancellation_count(snapshot):
        return False
    return bool(_sources(snapshot, group, origin_spans(snapshot, spans)))


def origin_spans(snapshot: Snapshot, spans: Sequence[Span]) -> list[Span]:
    """Return a range that covers the first offsets of the messages that have a record in some sorted ranges of the log."""
    first, last = spans[0][0], spans[-1][1]
    has_older_origins = snapshot.may_have(
        COMMITLOG, at_offsets(spans) & between("origin_offset", None, first - 1)
    )
    return [(0 if has_older_origins else first, last)]


def cancelled_among(snapshot: Snapshot, group: str, origins: np.ndarray) -> np.ndarray:
    """Return those of some messages, given by their first offsets, that are cancelled in a group."""
    found = [np.empty(0, np.int64)]
    if len(origins) and cancellation_count(snapshot):
        for table, within in _sources(snapshot, group, spans_of_offsets(origins)):
            found.append(rows_among(snapshot, table, within, "origin_offset", origins)[0].to_numpy())
    return np.concatenate(found)


def rows_among(
    snapshot: Snapshot, table: Table, within: RowFilter, column: str, values: np.ndarray, *more: str
) -> pa.Table:
    """Collect `column` and `more` of the rows that lie `within` some ranges, and have one of the values in `column`."""
    if (few := snapshot.read_few(table, within)) is not None:
        return few.filter(pc.is_in(few[column], pa.array(values))).select([column, *more])
    is_among = search(np.unique(values), F.col(column)) >= 0
    return snapshot.read(table, within).where(is_among).select(column, *more).toArrow()


def _sources(snapshot: Snapshot, group: str, origins: Sequence[Span]) -> list[tuple[Table, RowFilter]]:
    """List where a group's cancellations of some messages may be: in `claims`, and in the undispatched log."""
    wanted = one_of("claim", (cancel_claim(None), cancel_claim(group))) & RowFilter(
        {"origin_offset": origins}
    )
    sources = (
        (CLAIMS, wanted & dispatched(snapshot, CLAIMS)),
        (COMMITLOG, wanted & undispatched(snapshot, CLAIMS)),
    )
    return [each for each in sources if snapshot.may_have(*each)]
