"""Put paths as a whole under a user's batch id, and journal them so that an incremental put does not repeat them.

The batch id alone decides what this put appends. Its journal entries matter only to later puts without an id.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import TypedDict

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.files import InputListing, directory_at
from commitlake.pipelines.messaging.produce.fingerprints import file_entries
from commitlake.pipelines.messaging.produce.journaled_put import end_row_of, with_counts
from commitlake.pipelines.messaging.produce.put import Put
from commitlake.pipelines.messaging.produce.put_input import BatchCounts, PutOptions, put_input
from commitlake.pipelines.storage.log.ingestions import (
    DELTA,
    FILE,
    WHOLE,
    WITHDRAWN,
    Journal,
    JournalBatch,
    JournalInput,
    input_name,
    read_journal,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.threads import spark_thread_pool
from commitlake.schemas.ingestions import INGESTIONS


def put_whole(
    context: JobContext,
    listing: InputListing,
    options: PutOptions,
    batch_id: str,
    temporary: Collection[str],
) -> BatchCounts:
    """Put the listed files or Delta version as one batch.

    Args:
        temporary: The URIs of the files that hold stdin or a pipe, which are not journaled.
    """
    record = _BatchRecord(context, FILE if listing.version is None else DELTA, temporary)
    with spark_thread_pool(context.spark) as thread:
        entries = thread.submit(_entries, context, listing, options.input.identity)
        try:
            counts = put_input(
                context,
                listing,
                options,
                batch_id,
                before_append=lambda put: record.write(put, entries.result()),
            )
        except BadInput as failure:
            if failure.code == "BATCH_ID_REUSED":
                record.withdraw()
            raise
    record.restore()
    if record.repeated and counts.appended:
        context.warn(
            f"Put {plural(len(record.repeated), 'input')} again (first: {record.repeated[0]}), because --batch-id "
            f"{batch_id} is a new id. Omit it to put only new input."
        )
    return counts


class _Recorded(TypedDict):
    """The names that joined the batch, the URIs that another batch has already put, and the journal's resulting seq."""

    joined: list[str]
    repeated: list[str]
    seq: int


class _BatchRecord:
    """The journal entries of one put. A concurrent put may use the same id for other inputs, and only one can succeed."""

    def __init__(self, context: JobContext, kind: str, temporary: Collection[str]) -> None:
        self._context, self._kind, self._temporary = context, kind, temporary
        self._entries: list[JournalInput] = []
        self._batch = JournalBatch("", 0)
        self._recorded: _Recorded = {"joined": [], "repeated": [], "seq": -1}

    @property
    def repeated(self) -> list[str]:
        """The URIs of the inputs that another batch has already put."""
        return self._recorded["repeated"]

    def write(self, put: Put, entries: Sequence[JournalInput]) -> None:
        """Record the inputs before the first append."""
        tracked = (entry for entry in with_counts(entries, put) if entry.uri not in self._temporary)
        self._entries = [replace(entry, position=WHOLE) for entry in tracked]
        self._batch = JournalBatch(put.batch_id, end_row_of(put.counted))
        self._recorded = self._commit()

    def restore(self) -> None:
        """After the last append, record the inputs again if a concurrent put may have withdrawn them."""
        if self._context.store.snapshot().greatest_by_statistics(INGESTIONS, "seq") != self._recorded["seq"]:
            self._commit()

    def withdraw(self) -> None:
        """Take the inputs that this put added out of the batch, which another put has appended."""
        if rows := [_withdrawal(self._kind, name, self._batch) for name in self._recorded["joined"]]:
            self._context.commit(lambda snapshot: Plan((read_journal(snapshot).write(rows),)))

    def _commit(self) -> _Recorded:
        planner = partial(_plan_record, kind=self._kind, entries=self._entries, batch=self._batch)
        return self._context.commit(planner).result


def _withdrawal(kind: str, name: str, batch: JournalBatch) -> JournalInput:
    return JournalInput(kind, name, batch.batch_id, position=WITHDRAWN)


def _entries(context: JobContext, listing: InputListing, identity: str) -> list[JournalInput]:
    if listing.version is None:
        return file_entries(context.spark, listing.files, identity)
    name = input_name(directory_at(context.spark, listing.path), identity)
    table_id = TableLog(context.spark, listing.path).update().table_id
    return [JournalInput(DELTA, name, fingerprint=table_id, version=listing.version)]


def _plan_record(
    snapshot: Snapshot, kind: str, entries: Sequence[JournalInput], batch: JournalBatch
) -> Plan[_Recorded]:
    """Plan to journal a batch and its inputs."""
    journal = read_journal(snapshot, kind, [entry.name for entry in entries])
    known = journal.current()
    others = [
        (entry, old) for entry in entries if (old := known.get(entry.name)) and old.batch_id != batch.batch_id
    ]
    kept = {entry.name for entry, old in others if _stays_with_its_batch(journal, entry, old)}
    changes = [entry for entry in entries if entry.name not in kept and entry != known.get(entry.name)]
    earlier = journal.batches.get(batch.batch_id)
    if earlier is not None and not earlier.is_complete:
        # An interrupted put may have used the id for other inputs, which this batch will not append.
        names = {entry.name for entry in entries}
        changes += [
            _withdrawal(old.kind, old.name, batch)
            for old in journal.inputs_of(earlier)
            if old.position == WHOLE and old.name not in names
        ]
    members = {name for name, old in known.items() if old.batch_id == batch.batch_id}
    # Rows that have turned out to be repeats need no append.
    is_changed = bool(changes) or (
        earlier is not None and not earlier.is_complete and batch.end_row < earlier.end_row
    )
    result: _Recorded = {
        "joined": [entry.name for entry in entries if entry.name not in kept and entry.name not in members],
        "repeated": [entry.uri for entry, old in others if _holds_rows_of(entry, old)],
        "seq": journal.seq + is_changed,
    }
    if not is_changed:
        return Plan((), result)
    # The batch's earlier appends are not copied: the journal finds them in the log, or this put repeats them.
    batch = replace(batch, verified_offset=read_log_offsets(snapshot).next_offset)
    return Plan((journal.write(changes, batch),), result)


def _is_same_content(new: JournalInput, old: JournalInput) -> bool:
    if new.fingerprint is None and new.modified_ms != old.modified_ms:
        return False
    is_same_version = new.kind == FILE or new.version == old.version
    return is_same_version and (new.size_bytes, new.fingerprint) == (old.size_bytes, old.fingerprint)


def _holds_rows_of(new: JournalInput, old: JournalInput) -> bool:
    return new.fingerprint == old.fingerprint if new.kind == DELTA else _is_same_content(new, old)


def _stays_with_its_batch(journal: Journal, new: JournalInput, old: JournalInput) -> bool:
    """Return whether an input's entry must stay: it is fully stored, or an incremental put needs it to resume."""
    batch = journal.batches.get(old.batch_id or "")
    if batch is None or batch.is_complete:
        return _is_same_content(new, old)
    return old.kind == FILE and old.position != WHOLE
