"""Notify a user's hook of failed messages that were scheduled for a retry or dead-lettered."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.hooks import call_hook_per_row, has_method
from commitlake.pipelines.messaging.retry.send_back import RETRY
from commitlake.pipelines.messaging.retry.send_back_plan import SentMessages
from commitlake.pipelines.storage.log.claims import at_offsets
from commitlake.pipelines.storage.log.message import Columns, Message, StoredMessage
from commitlake.pipelines.storage.log.message_columns import message_columns
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX, original_topic
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.scratch import in_bulk
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

SENT_BACK_METHOD = "consume_message_sent_back"


@dataclass
class SendBackContext:
    """The argument of a hook's `consume_message_sent_back`. It has every field of `ConsumeMessageContext`.

    Attributes:
        topic: The topic that the message was originally consumed from.
        messages: A list with the one message that failed.
        status: SEND_BACK for a retry, SEND_BACK_TO_DLQ for a dead letter.
        error: Why the message failed, if known.
    """

    group: str
    topic: str
    queue_id: int
    messages: list[Message]
    status: str
    error: str | None
    success: bool = False
    return_type: str = "FAILED"
    props: dict[str, Any] = field(default_factory=dict)


def notify_sent_back(snapshot: Snapshot, group: str, sent: SentMessages, hook: Any, method: str) -> None:
    """Call a hook method on the executors for each committed retry and dead letter, if the hook has that method."""
    if not has_method(hook, method):
        return
    store = snapshot.store
    log = snapshot.read_in_tasks(COMMITLOG, at_offsets(sent.spans)).where(has_content())
    if isinstance(sent.rows, DataFrame):
        log, outcomes = in_bulk(log), sent.rows.hint("shuffle_hash")
    else:
        outcomes = F.broadcast(store.spark.createDataFrame(sent.rows.combine_chunks()))
    outcomes = outcomes.select(F.col("source_offset").alias("physical_offset"), "outcome", "error")
    rows = log.join(outcomes, "physical_offset").select(
        *message_columns(store.settings["maxUnpackedBytes"]), "outcome", "error"
    )
    call_hook_per_row(rows, partial(_contexts, group), hook, method)


def _contexts(group: str, batch: pa.RecordBatch) -> Callable[[int], SendBackContext]:
    columns = Columns(batch)

    def context_of(row: int) -> SendBackContext:
        message = StoredMessage.of(columns, row)
        topic, queue_id = message.topic, message.queue_id or 0
        if topic.startswith(RETRY_PREFIX):
            topic = original_topic(group, topic, message.properties)
        status = "SEND_BACK" if columns["outcome"][row] == RETRY else "SEND_BACK_TO_DLQ"
        return SendBackContext(
            group, topic, queue_id, [message.placed(topic, queue_id)], status, columns["error"][row]
        )

    return context_of
