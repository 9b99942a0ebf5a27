"""Find all log rows of one message. Each delayed delivery, retry or dead letter appends the message again."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.reading.query.lookup import messages_at_offsets, rows_with_key
from commitlake.pipelines.storage.rocketmq.imported import is_imported
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.answer import LookupResult
from commitlake.pipelines.storage.views.read import as_messages
from commitlake.schemas import COMMITLOG


def copies_of(snapshot: Snapshot, messages: DataFrame) -> LookupResult:
    """Find the full history of the given messages in log order: originals, deliveries, retries and dead letters.

    Rows imported from a RocketMQ broker do not point to their original; `with_imported_history` adds those.
    """
    origins = _origins(messages)
    rows = as_messages(snapshot.read(COMMITLOG))
    is_origin, is_copy = F.col("physical_offset").isin(origins), F.col("origin_offset").isin(origins)
    return LookupResult(rows.where(is_origin | is_copy).orderBy("physical_offset"))


def with_imported_history(snapshot: Snapshot, messages: DataFrame) -> DataFrame:
    """Add the retries and deliveries that a RocketMQ broker wrote for these messages, matching them by unique key."""
    first = messages_at_offsets(snapshot, _origins(messages)).where(
        is_imported() & F.col("unique_key").isNotNull()
    )
    for row in first.select("unique_key").distinct().collect():
        messages = messages.unionByName(imported_with_unique_key(snapshot, row.unique_key))
    return messages


def imported_with_unique_key(snapshot: Snapshot, unique_key: str) -> DataFrame:
    """Find the records that a RocketMQ broker wrote for one message. Only their unique key links them."""
    return rows_with_key(snapshot, unique_key, None).where(
        is_imported() & (F.col("unique_key") == unique_key)
    )


def _origins(messages: DataFrame) -> list[int]:
    """Collect the log offsets at which these messages were first stored. They match one id or key, so there are few."""
    origin = F.coalesce("origin_offset", "physical_offset")
    return [row[0] for row in messages.select(origin).distinct().collect()]
