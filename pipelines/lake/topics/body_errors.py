"""Count the messages of a refresh whose bodies could not be decoded."""

from dataclasses import dataclass

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE


@dataclass(frozen=True)
class BodyErrors:
    """The bodies that a refresh could not decode.

    Attributes:
        new: How many of them the target has no such row for yet.
        first_offset: The offset of the first that the user has not accepted.
    """

    count: int = 0
    new: int = 0
    first_offset: int | None = None


def errors_of(messages: DataFrame) -> DataFrame:
    """Return the offset and `body_error` of each row of a typed view."""
    return messages.select(F.col(MESSAGE)["physical_offset"].alias(OFFSET), BODY_ERROR)


def count_body_errors(errors: DataFrame | None, target: Target, start: int, accepted_to: int) -> BodyErrors:
    """Summarize the offsets and errors of a refresh from `start`. None stands for messages without any error."""
    if errors is None:
        return BodyErrors()
    errors = errors.where(F.col(BODY_ERROR).isNotNull())
    unaccepted = F.when(F.col(OFFSET) >= accepted_to, F.col(OFFSET))
    count, first = errors.agg(F.count("*"), F.min(unaccepted)).collect()[0]
    if not count or start >= target.position.offset or BODY_ERROR not in target.rows.columns:
        return BodyErrors(count, count, first)
    known = target.rows.where(F.col(BODY_ERROR).isNotNull())
    return BodyErrors(count, errors.join(known, OFFSET, "left_anti").count(), first)
