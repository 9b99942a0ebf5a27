"""Invoke the user's send hook for each message of a put (docs/rocketmq/consume-filter-ha.md 1.6).

A hook defines `send_message_before`, `send_message_after` or both. They run on the executors and receive a
SendMessageContext. Their exceptions are ignored, and a retried put may call them again.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.produce.selectors import input_message, input_message_columns
from commitlake.pipelines.storage.log.message import Message, message_columns, messages_of


@dataclass(frozen=True)
class SendMessageContext:
    """The argument passed to a send hook.

    Attributes:
        message: The input message without offsets before the append, and the stored message after it.
        producer_group: The message's producer group, if any.
        status: None before the append, and SEND_OK after it.
    """

    message: Message
    producer_group: str | None
    status: str | None = None


def call_before_hook(rows: DataFrame, hook: Any) -> None:
    """Call the hook's `send_message_before`, if defined, for each typed input row."""
    group = ["producer_group"] if "producer_group" in rows.columns else []

    def contexts(batch: pa.RecordBatch) -> Iterator[SendMessageContext]:
        for row in batch.column("given").to_pylist(maps_as_pydicts="lossy"):
            yield SendMessageContext(input_message(row), row.get("producer_group"))

    _call_hook(
        rows.select(F.struct(*input_message_columns(rows), *group).alias("given")),
        contexts,
        hook,
        "send_message_before",
    )


def call_after_hook(stored: DataFrame, hook: Any, max_unpacked_bytes: int) -> None:
    """Call the hook's `send_message_after`, if defined, for each log row."""

    def contexts(batch: pa.RecordBatch) -> Iterator[SendMessageContext]:
        for message in messages_of(batch):
            yield SendMessageContext(message, message.properties.get("PGROUP"), "SEND_OK")

    _call_hook(stored.select(*message_columns(max_unpacked_bytes)), contexts, hook, "send_message_after")


def _call_hook(
    rows: DataFrame,
    contexts: Callable[[pa.RecordBatch], Iterator[SendMessageContext]],
    hook: Any,
    method: str,
) -> None:
    if getattr(hook, method, None) is None:
        return

    def call_for_each(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        # Capture the hook itself: a method bound on the driver would be pickled without the user's module.
        callback = getattr(hook, method)
        for batch in batches:
            for context in contexts(batch):
                with suppress(Exception):
                    callback(context)
            yield pa.RecordBatch.from_pydict({"calls": [batch.num_rows]})

    rows.mapInArrow(call_for_each, "calls long").write.format("noop").mode("overwrite").save()
