"""Incremental validation: select the segments written since the last successful validation."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import or_

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, VALIDATIONS


@dataclass(frozen=True)
class Scope:
    """The part of the log that a validation checks: all segments written by the appends in (after_append, to_append].

    Attributes:
        after_append: -1 selects the whole log.
        first_segment: The first such segment; None for the whole log, or if nothing was appended.
    """

    after_append: int
    to_append: int
    first_segment: int | None

    @property
    def is_everything(self) -> bool:
        return self.after_append < 0

    def of(self, rows: DataFrame) -> DataFrame:
        """Keep the rows of the log segments that this validation checks."""
        return rows if self.is_everything else rows.where(self._is_inside())

    def before(self, rows: DataFrame) -> DataFrame:
        """Keep the rows of the earlier log segments that this validation skips."""
        return rows.where(F.lit(False) if self.is_everything else ~self._is_inside())

    def _is_inside(self) -> Column:
        return F.lit(False) if self.first_segment is None else F.col("segment") >= self.first_segment


def scope_after(snapshot: Snapshot, after_append: int) -> Scope:
    """Select the log segments to validate so that every append after `after_append` is checked."""
    to_append = snapshot.transaction_version(COMMITLOG)
    if after_append < 0 or after_append >= to_append:
        return Scope(max(after_append, -1), to_append, None)
    new = snapshot.read_after(COMMITLOG, after_append)
    found = new.agg(F.min("segment")).first()
    return Scope(after_append, to_append, None if found is None else found[0])


def validated_up_to(snapshot: Snapshot, suites: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Return, per suite, the `append_seq` up to which earlier validations show that the log meets its expectations, or -1.

    The ranges of consecutive runs are combined, and a later failure overrides an earlier pass. Violations of severity
    `info` are ignored.
    """
    if snapshot.is_empty(VALIDATIONS):
        return dict.fromkeys(suites, -1)
    is_relevant = reduce(
        or_, ((F.col("suite") == name) & F.col("expectation").isin([*own]) for name, own in suites.items())
    )
    is_broken = (F.col("broken") > 0) & (F.col("severity") != "info")
    runs = (
        snapshot.read(VALIDATIONS)
        .where(is_relevant)
        .groupBy("suite", "run_id")
        .agg(
            F.max("checked_ms").alias("checked_ms"),
            F.min("from_append_seq").alias("from_append"),
            F.max("to_append_seq").alias("to_append"),
            (F.count_if(is_broken) > 0).alias("has_failed"),
            F.size(F.collect_set("expectation")).alias("expectations"),
        )
    )
    # One row per suite and run. If two runs have the same time, the failed one counts as later.
    in_order = sorted(runs.collect(), key=lambda run: (run.checked_ms, run.has_failed))
    return {
        name: last_valid_append(
            (run.has_failed, (run.from_append, run.to_append))
            for run in in_order
            if run.suite == name and (run.has_failed or run.expectations == len({*own}))
        )
        for name, own in suites.items()
    }


def last_valid_append(runs: Iterable[tuple[bool, tuple[int, int]]]) -> int:
    """Compute how far the log is known to be valid, from past validations given as (failed, append range) in order.

    A failed run invalidates earlier results from the start of its range onward.

    >>> last_valid_append([(False, (-1, 4)), (False, (4, 9)), (True, (4, 9))])
    4
    """
    spans: list[tuple[int, int]] = []
    for has_failed, (after, to) in runs:
        if has_failed:
            spans = [(begin, min(end, after)) for begin, end in spans if begin < after]
        else:
            spans.append((after, to))
    return contiguous_end(spans)


def contiguous_end(spans: Iterable[tuple[int, int]]) -> int:
    """Merge validated ranges of log commits, each (after, to], and return the last commit before the first gap.

    >>> contiguous_end([(-1, 4), (9, 12), (4, 7)]), contiguous_end([(3, 4)])
    (7, -1)
    """
    reached = -1
    for after, to in sorted(spans):
        if after > reached:
            break
        reached = max(reached, to)
    return reached


def scopes_of(
    snapshot: Snapshot, suites: Mapping[str, Sequence[str]], after_append: int | None
) -> dict[str, Scope]:
    """Decide which log segments each validation suite has to check.

    Args:
        suites: The expectations of each suite, by suite name.
        after_append: Check appends after this one; None for those after the suite's last validated append.

    Raises:
        BadInput: If `after_append` is beyond the log's last append.
    """
    last = snapshot.transaction_version(COMMITLOG)
    if after_append is not None and after_append > max(last, -1):
        raise BadInput(
            f"--since-append-seq is {after_append}; the log's last append is {last}.", code="INVALID_OPTION"
        )
    after = validated_up_to(snapshot, suites) if after_append is None else dict.fromkeys(suites, after_append)
    scope_of = {append: scope_after(snapshot, append) for append in set(after.values())}
    return {name: scope_of[append] for name, append in after.items()}
