"""Store some of a put's own messages as cancelled.

They have no offset yet, so no cancellation can name them. Each is withdrawn instead: whatever its schedule, it is stored as
a timer one millisecond off its slot, where no live message can be. RocketMQ's cancellation record for that slot is appended
first, so the message is never pending, and a kill in between leaves a record without effect.
"""

from dataclasses import replace

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.bitmap import Bitmap
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.produce.cancel_matches import MAX_NAMED
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.storage.store.context import JobContext


def with_withdrawn(counted: CountedInput, rows: Bitmap) -> CountedInput:
    """Count the input again with more withdrawn rows. Return `counted` itself if there is no new one."""
    given = counted.given
    if len(rows := given.withdrawn | rows) == len(given.withdrawn):
        return counted
    source = replace(given.source, has_withdrawals=True)
    splits = tuple(replace(split, carried=[]) for split in counted.splits)
    return counted.counted_again(replace(given, source=source, withdrawn=rows, splits=splits))


def withdrawal_records(counted: CountedInput) -> DataFrame:
    """Return the input rows of a put that cancels the withdrawn messages in their slots."""
    rows = counted.numbered_rows().where("is_withdrawn")
    return rows.selectExpr("topic", "transaction_key AS cancel_unique_key", "due_at_ms AS deliver_at_ms")


def warn_of_held_keys(context: JobContext, counted: CountedInput, earlier: Bitmap) -> None:
    """Name the rows that are withdrawn because a cancellation holds their key: those that are not in `earlier`."""
    if not (count := len(counted.given.withdrawn) - len(earlier)):
        return
    rows = counted.numbered_rows().where(F.col("is_withdrawn") & ~earlier.contains(F.col("row")))
    first = rows.select("row", "topic", "transaction_key").orderBy("row").take(MAX_NAMED)
    more = f" and {count - len(first):,} more" if count > len(first) else ""
    context.warn(
        f"Storing {plural(count, 'message')} as cancelled, because a cancellation holds the key: "
        + ", ".join(f"{key!r} in topic {topic}" for _, topic, key in first)
        + f"{more}. To replace a cancelled message, send it again, or put it after a row with its cancel_unique_key in "
        "one input."
    )
