"""Tie the batch ids that are used inside `foreachBatch` to their micro-batch, so that only a true replay is skipped."""

import re
from typing import NamedTuple

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.log.ingestions import DATAFRAME, JournalInput, read_journal
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot

# Local properties that Spark sets on a streaming query's thread.
_QUERY_ID, _EPOCH = "sql.streaming.queryId", "streaming.sql.batchId"
_SUFFIX = re.compile(r"\+query-(.+)-epoch-(\d+)\Z")


class MicroBatch(NamedTuple):
    """One micro-batch of a streaming query.

    Attributes:
        query_id: Stays the same across restarts, and changes with the checkpoint.
        epoch: The number of the micro-batch, which starts at 0 for each checkpoint.
    """

    query_id: str
    epoch: int

    @property
    def suffix(self) -> str:
        """The end of a journal entry's fingerprint that names this micro-batch as its owner."""
        return f"+query-{self.query_id}-epoch-{self.epoch}"


def current_micro_batch(spark: SparkSession) -> MicroBatch | None:
    """Return the micro-batch whose `foreachBatch` function this thread is running, if any."""
    query_id = spark.sparkContext.getLocalProperty(_QUERY_ID)
    epoch = query_id and spark.sparkContext.getLocalProperty(_EPOCH)
    return MicroBatch(query_id, int(epoch)) if query_id and epoch else None


def claim_id(context: JobContext, current: MicroBatch, batch_id: str) -> bool:
    """Note that this call of a `foreachBatch` function uses a batch id. Returns False if it has already done so.

    Spark repeats an epoch only in a new run of the query, which has its own thread and so its own local properties.
    """
    spark_context, name = context.spark.sparkContext, f"commitlake.batches.{context.store.uri}"
    epoch, *used = (spark_context.getLocalProperty(name) or "none").split()
    if epoch != current.suffix:
        used = []
    spark_context.setLocalProperty(name, " ".join([current.suffix, *used, batch_id]))
    return batch_id not in used


def expect_replay(snapshot: Snapshot, entry: JournalInput, current: MicroBatch, rows: DataFrame) -> int:
    """Check that a batch id which is already journaled belongs to the current micro-batch, and count its rows.

    Raises:
        BadInput: If another query or epoch used the id, because skipping the rows would lose them.
    """
    found = _SUFFIX.search(entry.fingerprint or "")
    owner = MicroBatch(found[1], int(found[2])) if found else None
    if owner is not None and owner != current:
        raise _reused(entry, current, f"epoch {owner.epoch} of query {owner.query_id} has already used it")
    expect_last_epoch(snapshot, entry, current)
    # A stateful operator commits its state only when all of its output has been read.
    count, recorded = rows.count(), entry.messages + entry.rejected
    if owner is None and count != recorded:
        raise _reused(
            entry, current, f"it was already used for {recorded:,} rows, and this batch has {count:,}"
        )
    return count


def expect_last_epoch(snapshot: Snapshot, entry: JournalInput, current: MicroBatch) -> None:
    """Raise BadInput if the next epoch is journaled too. Spark replays only the last micro-batch that it started."""
    next_id = next_batch_id(entry.name, current.epoch)
    if next_id is not None and read_journal(snapshot, DATAFRAME, [next_id]).current():
        raise _reused(
            entry, current, f"it and {next_id} were put before this checkpoint was created or restored"
        )


def next_batch_id(batch_id: str, epoch: int) -> str | None:
    """Return the id that the next epoch would have, or None if the id does not end with its epoch.

    >>> next_batch_id("orders-9", 9), next_batch_id("orders-007", 7), next_batch_id("orders-19", 9)
    ('orders-10', 'orders-008', None)
    """
    number = re.search(r"[0-9]+\Z", batch_id)
    if number is None or int(number[0]) != epoch:
        return None
    return batch_id[: number.start()] + str(epoch + 1).zfill(len(number[0]))


def _reused(entry: JournalInput, current: MicroBatch, cause: str) -> BadInput:
    return BadInput(
        f"Batch id {entry.name} cannot be used by epoch {current.epoch} of query {current.query_id}: {cause}. Nothing "
        "was written. Use writeStream.foreachBatch(store.sink()), which derives unique ids, and give a query whose "
        "checkpoint was restored or partly deleted a new checkpoint.",
        code="BATCH_ID_REUSED",
    )
