"""Put a DataFrame, which is evaluated once into staged files."""

import hashlib
import uuid
from contextlib import suppress
from dataclasses import replace
from functools import partial

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.spark_internals.files import hadoop_path, length_of
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.messaging.produce.journaled_put import JournalChangedError, JournaledPut
from commitlake.pipelines.messaging.produce.micro_batches import current_micro_batch, expect_replay
from commitlake.pipelines.messaging.produce.put_input import BatchCounts, PutOptions, put_input
from commitlake.pipelines.messaging.produce.staging import stage, staged_files, temporarily_staged
from commitlake.pipelines.storage.log.ingestions import DATAFRAME, JournalBatch, JournalInput, plan_abandon
from commitlake.pipelines.storage.store.context import JobContext


def put_dataframe(
    context: JobContext, rows: DataFrame, options: PutOptions, batch_id: str | None
) -> BatchCounts:
    """Put a DataFrame, exactly once if it has a batch id. An interrupted batch resumes from its staged files."""
    if rows.isStreaming:
        raise BadInput(
            "A streaming DataFrame cannot be put directly. Use writeStream.foreachBatch(store.sink()).",
            code="INVALID_OPTION",
        )
    options = replace(options, input=replace(options.input, format="parquet"))
    if batch_id is None:
        return put_unjournaled(context, rows, options, f"dataframe-{uuid.uuid4().hex}")
    batch = _DataFrameBatch(context, options, batch_id)
    while True:
        with suppress(JournalChangedError):
            counts = batch.put(rows)
            context.store.remove(batch.directory)
            return counts


def put_unjournaled(context: JobContext, rows: DataFrame, options: PutOptions, batch_id: str) -> BatchCounts:
    """Put a DataFrame through temporary files that are deleted even on failure. A retry must supply the same rows."""
    with temporarily_staged(context, rows, options.input) as listing:
        return put_input(context, listing, options, batch_id)


class _DataFrameBatch:
    """Puts a DataFrame exactly once per batch id, despite retries and concurrent callers.

    Each attempt writes the rows to its own staging directory. The first one recorded in `ingestions` is appended.
    """

    def __init__(self, context: JobContext, options: PutOptions, batch_id: str) -> None:
        self._context, self._options, self._batch_id = context, options, batch_id
        self._micro_batch = current_micro_batch(context.spark)
        digest = hashlib.sha256(batch_id.encode()).hexdigest()[:32]
        self.directory = f"{context.store.path_of('_staging')}/batch-{digest}"

    def put(self, rows: DataFrame) -> BatchCounts:
        puts = self._read_journal()
        entry = puts.known.get(self._batch_id)
        if entry is not None and self._micro_batch is not None:
            count = expect_replay(puts.journal.snapshot, entry, self._micro_batch, rows)
            if (
                count != (recorded := entry.messages + entry.rejected)
                and self._options.input.tombstones != "skip"
            ):
                self._context.warn(
                    f"The replay of batch {self._batch_id} has {count:,} rows instead of {recorded:,}, "
                    "and only the original ones are put. The query is not deterministic, or its checkpoint was restored."
                )
        batch = None if entry is None else puts.journal.pending(entry)
        if entry is not None and batch is None:
            self._context.warn(f"Batch {self._batch_id} is already complete, so the DataFrame was not put.")
            return puts.completed([entry])[0]
        attempt = self._new_attempt() if entry is None else entry.fingerprint
        staged = f"{self.directory}/{attempt}"
        try:
            if entry is not None and batch is not None:
                return self._resume(puts, entry, batch, staged)
            stage(rows, staged, self._options.input)
            listing = staged_files(self._context, staged, self._options.input)
            new = JournalInput(
                DATAFRAME, self._batch_id, size_bytes=_size_bytes(listing), fingerprint=attempt
            )
            return puts.put(listing, lambda: [new], batch_id=self._batch_id)
        except Exception as failure:
            if self._clean_up_failed(attempt):
                raise JournalChangedError from failure
            raise

    def _new_attempt(self) -> str:
        """Name a staging directory. The journal records the name, and with it the micro-batch that owns the id."""
        return uuid.uuid4().hex + ("" if self._micro_batch is None else self._micro_batch.suffix)

    def _resume(
        self, puts: JournaledPut, entry: JournalInput, batch: JournalBatch, staged: str
    ) -> BatchCounts:
        if self._exists(staged):
            listing = staged_files(self._context, staged, self._options.input)
            if _size_bytes(listing) == entry.size_bytes:
                self._context.info(f"resuming batch {batch.batch_id} from its staged rows")
                return puts.put(listing, resumes=batch)
        if batch.appends:
            raise StoreError(
                f"Batch {batch.batch_id} was interrupted after {sum(each.messages for each in batch.appends):,} of "
                f"{entry.messages:,} messages, and its staged files in {staged} are missing. Restore them, or put the "
                "missing rows under a new batch id.",
                code="BATCH_NOT_RESUMABLE",
            )
        self._context.commit(partial(plan_abandon, batch_id=batch.batch_id))
        raise JournalChangedError

    def _clean_up_failed(self, attempt: str | None) -> bool:
        """Delete the staged files of a failed attempt, unless a retry needs them to resume.

        Returns whether a concurrent put has taken over the batch.
        """
        puts, staged = self._read_journal(), f"{self.directory}/{attempt}"
        entry = puts.known.get(self._batch_id)
        if entry is not None and entry.fingerprint == attempt:
            # The put that completes a batch deletes its files, even while another one is reading them.
            return puts.journal.pending(entry) is None and not self._exists(staged)
        self._context.store.remove(staged)
        directory, system = hadoop_path(self._context.spark, self.directory)
        with suppress(Py4JJavaError):  # not empty: another attempt is using it
            system.delete(directory, False)
        return entry is not None

    def _exists(self, path: str) -> bool:
        return length_of(self._context.spark, path) is not None

    def _read_journal(self) -> JournaledPut:
        snapshot = self._context.store.snapshot()
        return JournaledPut(self._context, self._options, snapshot, DATAFRAME, [self._batch_id])


def _size_bytes(listing: InputListing) -> int:
    return sum(file.size_bytes for file in listing.files)
