"""Flag valid rows that need a warning or a further step. The counting pass sums the flags, so they cost no extra scan."""

from collections.abc import Iterable
from enum import IntFlag
from functools import reduce
from operator import add

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import BinaryType

from commitlake.pipelines.engine.spark_internals.jvm import per_application_by
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.produce.divert import cancelled_name, has_spent_request, may_divert
from commitlake.pipelines.messaging.produce.priorities import PriorityRules, priority_property
from commitlake.pipelines.storage.log.count import CountedSplit
from commitlake.pipelines.storage.rocketmq.names import TIMER_TOPIC
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.views.bodies import looks_compressed


class Notice(IntFlag):
    """The bits of an accepted row's `notices` column."""

    COMPRESSED_WITHOUT_FLAG = 1
    SPENT_REQUEST = 2
    CANCELS = 4
    TIMED_WITH_OWN_KEY = 8
    PARKED_CANCELLATION = 16  # a row that CANCELS, and that no consumer receives
    UNUSED_PRIORITY = 32


_WARNINGS = {
    Notice.COMPRESSED_WITHOUT_FLAG: "Found {} whose body looks compressed, but the input has no sys_flag column, so "
    "consumers receive the compressed bytes. To copy messages, select them from store.decompress(...) or `sql "
    "--decompress`, or include sys_flag. If the bytes are meant as they are, add sys_flag with the value 0.",
    Notice.SPENT_REQUEST: "Found {} whose properties_raw has DELAY or TRAN_MSG with REAL_TOPIC, as after a delivery or "
    "commit, so it is not held back again. To hold such a copy back, use the delay_level or transaction column.",
    Notice.UNUSED_PRIORITY: "Found {} with a priority whose topic has no priorities, so it is delivered like any other. "
    "To let urgent messages go first, run `topics update NAME --priorities N`.",
}


def with_notices(messages: DataFrame, source: MessageInput, priorities: PriorityRules) -> DataFrame:
    """Add the column `notices` to rows that `accepted` has otherwise completed."""
    has = source.columns.__contains__
    has_bytes = not has("sys_flag") and (
        has("body_base64") or messages.schema["body"].dataType == BinaryType()
    )
    return messages.withColumn("notices", _notices(source, has_bytes, priorities))


@per_application_by(lambda source, *others: (source.columns, may_divert(source), repr(others)))
def _notices(source: MessageInput, has_bytes: bool, priorities: PriorityRules) -> Column:
    has = source.columns.__contains__
    conditions: dict[Notice, Column] = {}
    if has_bytes:
        conditions[Notice.COMPRESSED_WITHOUT_FLAG] = looks_compressed(F.col("plain_body"))
    if has("properties_raw") and may_divert(source):
        conditions[Notice.SPENT_REQUEST] = has_spent_request() & F.col("parked_topic").isNull()
    if has("properties") or has("properties_raw"):
        conditions[Notice.UNUSED_PRIORITY] = (
            priority_property(source.columns).isNotNull() & ~priorities.applies
        )
    if may_divert(source):
        cancels, is_timed = cancelled_name(source).isNotNull(), F.col("parked_topic") == TIMER_TOPIC
        conditions[Notice.CANCELS] = cancels
        conditions[Notice.PARKED_CANCELLATION] = cancels & is_timed
        conditions[Notice.TIMED_WITH_OWN_KEY] = is_timed & F.col("transaction_key").isNotNull() & ~cancels
    bits = [F.when(condition, int(notice)).otherwise(0) for notice, condition in conditions.items()]
    return reduce(add, bits, F.lit(0))


def rows_with(notice: Notice, splits: Iterable[CountedSplit]) -> int:
    """Count the valid rows that have a flag."""
    return sum(rows for split in splits for bits, rows in split.notices.items() if bits & notice)


def warn_of_notices(context: JobContext, splits: Iterable[CountedSplit]) -> None:
    """Warn about rows that are put, but possibly not as the user intends."""
    for notice, text in _WARNINGS.items():
        if rows := rows_with(notice, splits):
            context.warn(text.format(plural(rows, "message")))
