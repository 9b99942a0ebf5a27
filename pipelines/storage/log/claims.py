"""Deduplicate actions on a message, such as delivering or retrying it.

The row that an action appends carries a *claim*: an idempotency key made of the original message's offset and the
action's name. Each claim occurs at most once in the log.

Before a job re-appends a message, it checks with `unclaimed` that the claim is still free.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.storage.store.progress import dispatched, followed_rows, undispatched
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter, between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CLAIMS, COMMITLOG

# Action names in claims. `settle`: a waiting message was delivered, committed, rolled back or replaced by a newer record.
# `mark`: the end marker of a committed transaction was written.
SETTLE = "settle"
MARK = "mark"

# Maximum number of offset ranges in a predicate; any more are merged with their neighbours. Spark needs 2 s to plan a
# predicate with 200 ranges and 0.2 s for one with 30.
MAX_SPANS = 32
# Offsets this close share a range, because they are likely to share a Parquet row group.
NEAR_BYTES = 1024 * 1024

Span = tuple[int, int]  # (first offset, last offset), inclusive


def unclaimed(snapshot: Snapshot, rows: DataFrame, spans: Sequence[Span] | None = None) -> DataFrame:
    """Drop the rows whose action (a delivery or retry, for example) has already been performed.

    An action is identified by its idempotency key (`source_offset`, `claim`).

    Args:
        rows: Rows with `source_offset` and `claim`.
        spans: Offset ranges that cover every `source_offset`, used to skip files. By default all keys are read.
    """
    if not may_be_claimed(snapshot, spans):
        return rows
    taken = claims_taken(snapshot, spans)
    return rows.join(taken.select("source_offset", "claim"), ["source_offset", "claim"], "left_anti")


def unclaimed_of_many(snapshot: Snapshot, rows: pa.Table, claim: str) -> pa.Table:
    """Drop the messages for which the action named by `claim` has already been performed.

    `rows` is an Arrow table on the driver with unique, non-null `source_offset` values.

    If the claims are many, Spark looks each up in the sorted offsets by binary search, and collects eight bytes per match.
    """
    sources = np.sort(rows.column("source_offset").to_numpy())
    if not may_be_claimed(snapshot, spans := spans_of_offsets(sources)):
        return rows
    if (few := _few_claims_taken(snapshot, spans)) is not None:
        found = few.filter(pc.equal(few["claim"], claim)).column("source_offset")
    else:
        is_of_a_row = (F.col("claim") == claim) & (search(sources, F.col("source_offset")) >= 0)
        taken = claims_taken(snapshot, spans).where(is_of_a_row)
        found = taken.select("source_offset").toArrow().column("source_offset")
    if not len(found):
        return rows
    return rows.filter(pc.invert(pc.is_in(rows.column("source_offset"), found.combine_chunks())))


def claims_taken(snapshot: Snapshot, spans: Sequence[Span] | None = None) -> DataFrame:
    """Return the idempotency keys of all deliveries, retries and other re-appends so far, or of the messages in `spans`.

    Reads the `claims` table plus the part of the log that dispatch has not yet indexed.
    """
    derived, later = followed_rows(snapshot, CLAIMS, _of_sources(spans)), _unindexed_claims(snapshot, spans)
    if not snapshot.may_have(COMMITLOG, later):
        return derived
    return derived.unionByName(claims_of(snapshot.read(COMMITLOG, later)))


def _few_claims_taken(snapshot: Snapshot, spans: Sequence[Span]) -> pa.Table | None:
    """Read the `source_offset` and `claim` of `claims_taken` on the driver. None if they are too many."""
    if (derived := snapshot.read_few(CLAIMS, _of_sources(spans) & dispatched(snapshot, CLAIMS))) is None:
        return None
    if (later := snapshot.read_few(COMMITLOG, _unindexed_claims(snapshot, spans))) is None:
        return None
    return pa.concat_tables(rows.select(["source_offset", "claim"]) for rows in (derived, later))


def may_be_claimed(snapshot: Snapshot, spans: Sequence[Span] | None) -> bool:
    """Return False if metadata shows that no message in the offset ranges has been re-appended."""
    later = _unindexed_claims(snapshot, spans)
    return snapshot.may_have(CLAIMS, _of_sources(spans)) or snapshot.may_have(COMMITLOG, later)


def _of_sources(spans: Sequence[Span] | None) -> RowFilter:
    return EVERY_ROW if spans is None else RowFilter({"source_offset": spans})


def _unindexed_claims(snapshot: Snapshot, spans: Sequence[Span] | None) -> RowFilter:
    return undispatched(snapshot, CLAIMS) & between("claim") & _of_sources(spans)


def claims_of(log: DataFrame) -> DataFrame:
    """Extract the idempotency keys that deliveries, retries and similar log rows carry, for the `claims` table."""
    return log.where(F.col("claim").isNotNull()).select(*CLAIMS.names)


def spans_of(places: DataFrame, column: str = "source_offset") -> list[Span]:
    """Summarize the offsets in `column` as a few ranges, for use in a file-skipping filter.

    The rows also need a `segment` column.
    """
    by_segment = places.groupBy("segment").agg(F.min(column).alias("first"), F.max(column).alias("last"))
    # Collects one row per segment.
    return joined_spans([(row["first"], row["last"]) for row in by_segment.collect()])


def joined_spans(spans: Sequence[Span], named: int = MAX_SPANS) -> list[Span]:
    """Sort ranges and merge the closest ones until at most `named` remain.

    >>> joined_spans([(90, 99), (0, 4), (6, 9)], named=2)
    [(0, 9), (90, 99)]
    """
    ordered = sorted(spans)
    if len(ordered) <= named:
        return ordered
    gaps = np.array([after[0] - before[1] for before, after in pairwise(ordered)])
    kept = sorted((np.argpartition(-gaps, named - 2)[: named - 1] + 1).tolist()) if named > 1 else []
    edges = [0, *kept, len(ordered)]
    return [
        (ordered[first][0], max(span[1] for span in ordered[first:end])) for first, end in pairwise(edges)
    ]


def spans_of_offsets(offsets: np.ndarray) -> list[Span]:
    """Summarize log offsets as a few inclusive ranges, for use in a file-skipping filter.

    >>> spans_of_offsets(np.array([5_000_000, 0, 400]))
    [(0, 400), (5000000, 5000000)]
    """
    ordered = np.sort(offsets)
    if not len(ordered):
        return []
    gaps = np.diff(ordered)
    far = np.flatnonzero(gaps > NEAR_BYTES)
    boundaries = np.sort(far[np.argsort(-gaps[far], kind="stable")[: MAX_SPANS - 1]]) + 1
    firsts, lasts = ordered[np.r_[0, boundaries]], ordered[np.r_[boundaries - 1, len(ordered) - 1]]
    return list(zip(firsts.tolist(), lasts.tolist(), strict=True))


def at_offsets(spans: Sequence[Span]) -> RowFilter:
    """Match the log rows that start within any of the ranges."""
    return RowFilter({"physical_offset": spans})


def in_spans(column: str, spans: Sequence[Span]) -> Column:
    """Match offsets within any of the ranges, in a form that lets Delta and Parquet skip files and row groups."""
    return RowFilter({column: spans}).condition()
