"""Count the bodies that do not fit the schema: those that a refresh reads, and all that its target has.

The total is among the target's `DoubtMarks`, so that `tables` needs no Spark job for it.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.doubts import NONE, DoubtMarks
from commitlake.pipelines.lake.targets.target import Target, TargetChange
from commitlake.pipelines.lake.topics.rows import topic_messages
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE
from commitlake.pipelines.storage.body_schemas.unfit_fields import is_unreadable
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class BodyErrors:
    """The messages of a refresh that have a `body_error`.

    Attributes:
        new: How many of them the target has no such row for yet.
        first_undecided: The offset of the first that may make the target wrong, and that the user has not accepted.
    """

    count: int = 0
    new: int = 0
    first_offset: int | None = None
    first_undecided: int | None = None


def errors_of(messages: DataFrame) -> DataFrame:
    """Return the offset and `body_error` of each row of a typed view that has one."""
    errors = messages.select(F.col(MESSAGE)["physical_offset"].alias(OFFSET), BODY_ERROR)
    return errors.where(F.col(BODY_ERROR).isNotNull())


def count_body_errors(
    errors: DataFrame, target: Target, start: int, is_undecided: Callable[[], Column] | None = None
) -> BodyErrors:
    """Summarize the `errors_of` a refresh from `start`. `is_undecided` is called only if there are any."""
    count, first = errors.agg(F.count("*"), F.min(OFFSET)).collect()[0]
    if not count:
        return BodyErrors()
    undecided = errors.where(is_undecided()).agg(F.min(OFFSET)).collect()[0][0] if is_undecided else None
    if start >= target.position.offset or BODY_ERROR not in target.rows.columns:
        return BodyErrors(count, count, first, undecided)
    known = target.rows.where(F.col(BODY_ERROR).isNotNull())
    return BodyErrors(count, errors.join(known, OFFSET, "left_anti").count(), first, undecided)


def with_rows_counted(
    marks: DoubtMarks,
    change: TargetChange,
    added: int,
    *,
    only_appends: bool = False,
    is_rebuild: bool = False,
) -> DoubtMarks:
    """Update the total of a target without `select`, after a change has read `added` messages with an error.

    A rebuild counts the whole table, because the total may include rows that another tool has deleted.
    """
    known = marks.total_body_errors(change.target)
    if known is not None and (only_appends or not (known or added)):
        return replace(marks, body_errors=known + added)
    return replace(marks, body_errors=change.count_texts(BODY_ERROR, None if is_rebuild else known))


def with_messages_counted(
    marks: DoubtMarks, snapshot: Snapshot, target: Target, kept: range, found: BodyErrors
) -> DoubtMarks:
    """Update the total of a target with `select`, whose rows need not show their errors.

    Args:
        kept: The offsets of the retained messages before those of the refresh.
    """
    first = marks.body_error_at
    if first == NONE or first >= kept.stop:
        first = NONE if found.first_offset is None else found.first_offset
        return replace(marks, body_errors=found.count, body_error_at=first)
    earlier = marks.body_errors
    if kept.stop < target.position.offset:
        # The number of errors among expired messages is unknown after a rewind. The first one is certain.
        retained = _errors_in(snapshot, target, range(max(first, kept.start), kept.stop))
        earlier = retained.count() + (first < kept.start)
    return replace(marks, body_errors=earlier + found.count)


def first_emptied(snapshot: Snapshot, target: Target, log_start: int) -> int | None:
    """Return the first retained message that must be derived again, in a target whose errors were never counted.

    Releases up to 0.10 made every field NULL if one did not fit.
    """
    definition, start = target.definition, log_start
    assert definition is not None
    if not (definition.select or definition.upsert_key):
        stored = _first(target.rows.where(F.col(BODY_ERROR).isNotNull() & (F.col(OFFSET) >= log_start)))
        if stored is None:
            return None
        start = stored
    errors = _errors_in(snapshot, target, range(start, target.position.offset))
    return _first(errors if definition.select else errors.where(~is_unreadable()))


def first_expired_emptied(target: Target, marks: DoubtMarks, log_start: int) -> int:
    """Like `first_emptied`, for the rows that cannot be derived again. An upsert has already marked its own as skipped."""
    definition, start = target.definition, max(0, marks.accepted_to)
    assert definition is not None
    if definition.upsert_key or start >= log_start:
        return NONE
    if definition.select:
        return NONE if marks.body_error_ms == NONE else start
    had_values = ~F.col(BODY_ERROR).rlike("^the (body|header|compressed body) ")
    first = _first(target.rows.where(had_values & F.col(OFFSET).between(start, log_start - 1)))
    return NONE if first is None else first


def _errors_in(snapshot: Snapshot, target: Target, offsets: range) -> DataFrame:
    return errors_of(topic_messages(snapshot, target.spark, target.topic or "", offsets.start, offsets.stop))


def _first(rows: DataFrame) -> int | None:
    first: int | None = rows.agg(F.min(OFFSET)).collect()[0][0]
    return first
