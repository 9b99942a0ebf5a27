"""Put a DataFrame, which is evaluated once into staged files."""

import uuid
from contextlib import suppress
from dataclasses import replace
from functools import partial

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.runtime.query_size import SMALL_INPUT_BYTES, note_large_read
from commitlake.pipelines.engine.spark_internals.files import hadoop_path, length_of
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.messaging.inputs.scan import ALL_FILES
from commitlake.pipelines.messaging.produce.journaled_put import JournalChangedError, JournaledPut, is_empty
from commitlake.pipelines.messaging.produce.micro_batches import (
    claim_id,
    current_micro_batch,
    expect_last_epoch,
    expect_replay,
)
from commitlake.pipelines.messaging.produce.put_input import BatchCounts, PutOptions, put_input
from commitlake.pipelines.messaging.produce.staging import (
    rows_checksum,
    stage,
    staged_files,
    temporarily_staged,
)
from commitlake.pipelines.messaging.produce.stored_rows import matches_batch
from commitlake.pipelines.storage.log.ingestions import DATAFRAME, JournalBatch, JournalInput, plan_abandon
from commitlake.pipelines.storage.log.staging_area import batch_folder
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.scratch import STAGING_AREA
from commitlake.pipelines.storage.store.threads import spark_thread_pool


def put_dataframe(
    context: JobContext, rows: DataFrame, options: PutOptions, batch_id: str | None
) -> BatchCounts:
    """Put a DataFrame, exactly once if it has a batch id. An interrupted batch resumes from its staged files.

    An empty DataFrame leaves its id free for other rows.

    Raises:
        BadInput: If the id was used for other rows. An interrupted batch is completed first.
    """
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
            batch.clean_up(counts)
            batch.expect_own_rows(rows)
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
        self._may_be_replay = self._micro_batch is not None and claim_id(context, self._micro_batch, batch_id)
        self._attempt: str | None = None
        self._earlier: JournalInput | None = None
        self._directory = context.store.path_of(f"{STAGING_AREA}/{batch_folder(batch_id)}")

    def put(self, rows: DataFrame) -> BatchCounts:
        puts = self._read_journal()
        entry = self._entry(puts)
        self._earlier = None if entry is None or entry.fingerprint == self._attempt else entry
        self._check_replay(puts, rows)
        batch = None if entry is None else puts.journal.pending(entry)
        if entry is not None and batch is None:
            return puts.completed([entry])[0]
        attempt = self._new_attempt() if entry is None else entry.fingerprint
        staged = f"{self._directory}/{attempt}"
        try:
            if entry is not None and batch is not None:
                return self._resume(puts, entry, batch, staged)
            stage(rows, staged, self._options.input)
            listing = staged_files(self._context, staged, self._options.input)
            new = JournalInput(
                DATAFRAME, self._batch_id, size_bytes=_size_bytes(listing), fingerprint=attempt
            )
            if self._micro_batch is not None:  # a replay is not compared, so a stream needs no checksum
                return puts.put(listing, lambda: [new], batch_id=self._batch_id)
            with spark_thread_pool(self._context.spark) as thread:
                checksum = thread.submit(self._checksum, listing)
                return puts.put(
                    listing, lambda: [replace(new, version=checksum.result())], batch_id=self._batch_id
                )
        except Exception as failure:
            if self._clean_up_failed(attempt):
                raise JournalChangedError from failure
            raise

    def clean_up(self, counts: BatchCounts) -> None:
        """After `put`, delete the staged files. If the id is still free, another attempt may be using its own."""
        if counts.appended or counts.already or counts.rejected or counts.duplicates or counts.is_skipped:
            self._context.store.remove(self._directory)
        else:
            self._remove_attempt(self._attempt)

    def expect_own_rows(self, rows: DataFrame) -> None:
        """After `put`, raise BadInput if the batch consists of another call's rows, and they differ from these."""
        if (earlier := self._earlier) is None or self._may_be_replay:
            return
        count, options = earlier.messages + earlier.rejected, self._options.input
        with temporarily_staged(self._context, rows, options) as listing:
            if earlier.version is None:
                is_equal = matches_batch(self._context, listing, options, self._batch_id, count)
            else:
                is_equal = self._checksum(listing) == earlier.version
        if not is_equal:
            raise BadInput(
                f"Batch id {self._batch_id} was already used for a different DataFrame or topic. That batch of "
                f"{plural(count, 'row')} is complete, and this DataFrame was not put. Put only the new or corrected "
                "rows, under a new batch id. A column such as current_timestamp() makes every evaluation different.",
                code="BATCH_ID_REUSED",
            )
        self._context.info(f"batch {self._batch_id} already has these rows")

    def _entry(self, puts: JournaledPut) -> JournalInput | None:
        """Return the journal entry that holds the id. An empty batch is journaled only to show a stream's progress."""
        entry = puts.known.get(self._batch_id)
        return None if entry is None or is_empty(entry) else entry

    def _check_replay(self, puts: JournaledPut, rows: DataFrame) -> None:
        """In a stream, raise BadInput if the id was used by anything but an earlier attempt at this micro-batch."""
        entry, current = puts.known.get(self._batch_id), self._micro_batch
        if entry is None or current is None or not self._may_be_replay:
            return
        if is_empty(entry):
            if (entry.fingerprint or "").endswith(current.suffix):
                expect_last_epoch(puts.journal.snapshot, entry, current)
            return
        count, recorded = (
            expect_replay(puts.journal.snapshot, entry, current, rows),
            entry.messages + entry.rejected,
        )
        if count != recorded and self._options.input.tombstones != "skip":
            self._context.warn(
                f"The replay of batch {self._batch_id} has {count:,} rows instead of {recorded:,}, "
                "and only the original ones are put. The query is not deterministic, or its checkpoint was restored."
            )

    def _checksum(self, listing: InputListing) -> int:
        if _size_bytes(listing) > SMALL_INPUT_BYTES:
            note_large_read(self._context.spark)
        staged = self._context.spark.read.options(**ALL_FILES).parquet(*[file.path for file in listing.files])
        return rows_checksum(staged, self._options.input.identity)

    def _new_attempt(self) -> str:
        """Name a staging directory. The journal records the name, and with it the micro-batch that owns the id."""
        self._attempt = uuid.uuid4().hex + ("" if self._micro_batch is None else self._micro_batch.suffix)
        return self._attempt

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
        puts, staged = self._read_journal(), f"{self._directory}/{attempt}"
        entry = self._entry(puts)
        if entry is not None and entry.fingerprint == attempt:
            # The put that completes a batch deletes its files, even while another one is reading them.
            return puts.journal.pending(entry) is None and not self._exists(staged)
        self._remove_attempt(attempt)
        return entry is not None

    def _remove_attempt(self, attempt: str | None) -> None:
        self._context.store.remove(f"{self._directory}/{attempt}")
        directory, system = hadoop_path(self._context.spark, self._directory)
        with suppress(Py4JJavaError):  # not empty: another attempt is using it
            system.delete(directory, False)

    def _exists(self, path: str) -> bool:
        return length_of(self._context.spark, path) is not None

    def _read_journal(self) -> JournaledPut:
        snapshot = self._context.store.snapshot()
        return JournaledPut(self._context, self._options, snapshot, DATAFRAME, [self._batch_id])


def _size_bytes(listing: InputListing) -> int:
    return sum(file.size_bytes for file in listing.files)
