"""Find all log rows of one message. Each delayed delivery, retry or dead letter appends the message again."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.query.lookup import messages_at_offsets, rows_with_key
from commitlake.pipelines.store.floors import IMPORT_PREFIX
from commitlake.pipelines.store.snapshot import Snapshot
from commitlake.pipelines.views.answer import Answer
from commitlake.pipelines.views.read import as_messages
from commitlake.schemas import COMMITLOG


def copies_of(snapshot: Snapshot, messages: DataFrame) -> Answer:
    """Find the full history of the given messages in log order: originals, deliveries, retries and dead letters.

    Imported rows have no lineage columns, so each is its own origin.
    """
    origins = _origins(messages)
    rows = as_messages(snapshot.read(COMMITLOG))
    is_origin, is_copy = F.col("physical_offset").isin(origins), F.col("origin_offset").isin(origins)
    return Answer(rows.where(is_origin | is_copy).orderBy("physical_offset"))


def with_brokers_copies(snapshot: Snapshot, messages: DataFrame) -> DataFrame:
    """Add the retries and deliveries that a RocketMQ broker wrote for these messages, matching them by unique key."""
    is_imported = F.col("append_id").startswith(IMPORT_PREFIX)
    first = messages_at_offsets(snapshot, _origins(messages)).where(
        is_imported & F.col("unique_key").isNotNull()
    )
    for row in first.select("unique_key").distinct().collect():
        copies = rows_with_key(snapshot, row.unique_key, None)
        messages = messages.unionByName(copies.where(is_imported & (F.col("unique_key") == row.unique_key)))
    return messages


def _origins(messages: DataFrame) -> list[int]:
    """Collect the log offsets at which these messages were first stored. They match one id or key, so there are few."""
    origin = F.coalesce("origin_offset", "physical_offset")
    return [row[0] for row in messages.select(origin).distinct().collect()]
