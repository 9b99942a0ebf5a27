"""The `foreachBatch` function that `Store.sink` returns."""

import hashlib
import inspect
import logging
from collections.abc import Callable, Mapping
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.produce.micro_batches import current_micro_batch
from commitlake.pipelines.messaging.produce.operation import PutResult
from commitlake.pipelines.storage.log.ingestions import DATAFRAME, read_journal
from commitlake.pipelines.storage.store.store import StoreTables

log = logging.getLogger("commitlake")


class StreamSink:
    """Puts each micro-batch under a batch id made of the query id, the sink's name and the epoch."""

    def __init__(
        self, store: StoreTables, put: Callable[..., PutResult], name: str | None, options: Mapping[str, Any]
    ) -> None:
        if "batch_id" in options:
            raise BadInput("A sink derives its own batch ids; omit batch_id.", code="INVALID_OPTION")
        inspect.signature(put).bind(None, **options)  # a misspelled option fails before the query starts
        self._store, self._put, self._options = store, put, options
        self._name = name or options.get("topic") or ""

    def __call__(self, rows: DataFrame, epoch: int) -> None:
        micro_batch = current_micro_batch(self._store.spark)
        if micro_batch is None:
            raise BadInput(
                "The sink was called outside a streaming query's thread. Pass it to writeStream.foreachBatch, or call "
                "it directly from that function. For a batch DataFrame, use put_messages.",
                code="INVALID_OPTION",
            )
        # Topic names may contain characters that batch ids cannot.
        prefix = f"stream-{micro_batch.query_id}-{hashlib.sha256(self._name.encode()).hexdigest()[:8]}"
        # Each run of a query has its own thread, so this is the last epoch that the sink put since the query started.
        context, last_put = self._store.spark.sparkContext, f"commitlake.sink.{self._store.uri}.{prefix}"
        last_epoch = context.getLocalProperty(last_put)
        if last_epoch == str(epoch):
            raise BadInput(
                f"A sink named {self._name!r} has already put epoch {epoch} of this query, so these rows would be "
                'skipped. Use one sink per DataFrame, each with its own name: `store.sink(name="...")`.',
                code="BATCH_ID_REUSED",
            )
        if last_epoch is None and epoch > 0:
            self._warn_if_missing(f"{prefix}-{epoch - 1}")
        self._put(rows, batch_id=f"{prefix}-{epoch}", **self._options)
        context.setLocalProperty(last_put, str(epoch))

    def _warn_if_missing(self, batch_id: str) -> None:
        """Warn if the store lacks the micro-batch before a restart. Spark never repeats one that it has checkpointed."""
        journal = read_journal(self._store.snapshot(), DATAFRAME, [batch_id])
        batch = journal.batches.get(batch_id)
        if not journal.current() or (batch is not None and not batch.is_complete):
            log.warning(
                f"The query resumes after batch {batch_id}, which is not complete in {self._store.uri}. That is expected "
                "if this sink was not called for it. Otherwise a failover or restore has lost messages, which the "
                "query will not send again."
            )
