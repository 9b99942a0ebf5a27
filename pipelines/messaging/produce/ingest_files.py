"""Incremental ingestion of files: put new files, skip ingested and renamed ones, and reject changed and rewritten ones."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from commitlake.pipelines.engine.spark_internals.files import sizes_and_times
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.files import InputFile, InputListing
from commitlake.pipelines.messaging.produce.file_warnings import describe_files, warn_of_copies
from commitlake.pipelines.messaging.produce.fingerprints import file_entries, fingerprints, inode_of
from commitlake.pipelines.messaging.produce.journaled_put import JournalChangedError, JournaledPut, is_empty
from commitlake.pipelines.messaging.produce.legacy_batches import legacy_file_batches
from commitlake.pipelines.messaging.produce.put_input import BatchCounts, PutOptions
from commitlake.pipelines.messaging.produce.renamed_files import find_twins
from commitlake.pipelines.messaging.produce.rewritten_files import Repeat, find_rewrites
from commitlake.pipelines.messaging.produce.stored_rows import retained_batches, shared_messages
from commitlake.pipelines.storage.log.ingestions import (
    FILE,
    Journal,
    JournalBatch,
    JournalInput,
    input_name,
    plan_abandon,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.threads import spark_thread_pool


def ingest_files(
    context: JobContext, snapshot: Snapshot, listing: InputListing, options: PutOptions, skips_repeats: bool
) -> Iterator[BatchCounts]:
    """Resume interrupted batches of the listed files, then put the new files as one batch.

    Args:
        skips_repeats: Record new files that repeat ingested messages as skipped, instead of refusing them.
    """
    identity = options.input.identity
    files = {input_name(file.uri, identity): file for file in listing.files}
    puts = JournaledPut(context, options, snapshot, FILE, list(files))
    journal, known = puts.journal, dict(puts.known)

    def unknown() -> list[InputFile]:
        return [file for name, file in files.items() if name not in puts.known]

    twins = find_twins(context, snapshot, unknown(), files, identity)
    if twins.renamed:
        puts.record(twins.renamed)
        context.info(f"recognized {plural(len(twins.renamed), 'renamed file')}")
        raise JournalChangedError
    touched, changed = _touched_and_changed(context, files, known)
    if filled := [JournalInput(FILE, name) for name in changed if is_empty(known[name])]:
        puts.record(filled)  # without a batch id, they count as new
        raise JournalChangedError
    pending = {batch.batch_id: batch for entry in known.values() if (batch := journal.pending(entry))}
    resumable = [
        (batch, _files_to_resume(context, journal, batch, files, changed)) for batch in pending.values()
    ]
    if changed:
        raise BadInput(
            f"Files changed after they were put: {describe_files([files[name].name for name in changed])}. Nothing was "
            "written. Restore or remove them and deliver new messages in new files. Renaming a changed file puts all of it "
            "again, which duplicates its earlier rows.",
            code="INGESTED_FILE_CHANGED",
        )
    if touched:
        puts.record(touched)  # so that the next run need not read them again
    yield from puts.completed(entry for entry in known.values() if entry.batch_id not in pending)
    for batch, batch_files in resumable:
        context.info(f"resuming batch {batch.batch_id}")
        yield puts.put(listing.with_files(batch_files), resumes=batch)

    def put_files(chosen: Sequence[InputFile], resumes: JournalBatch | None = None) -> BatchCounts:
        with spark_thread_pool(context.spark) as thread:
            entries = thread.submit(file_entries, context.spark, chosen, identity)
            counts = puts.put(listing.with_files(chosen), entries.result, resumes=resumes)
            if counts.appended:
                warn_of_copies(context, twins.copies(entries.result()))
            return counts

    legacy = {} if identity else journal.legacy
    for batch, legacy_files in legacy_file_batches(listing.files, unknown(), legacy):
        yield put_files(legacy_files, batch)
    new = listing.with_files(unknown())
    repeats = [
        *(Repeat([file], f"{uri} had the same content and is gone") for file, uri in twins.uncertain.items()),
        *find_rewrites(context, journal, new, files, options.input),
        *_legacy_repeats(context, new, legacy, options),
    ]
    _refuse_or_skip(context, puts, repeats, identity, skips_repeats)
    if chosen := unknown():
        yield put_files(chosen)


def _legacy_repeats(
    context: JobContext, new: InputListing, legacy: Mapping[str, JournalBatch], options: PutOptions
) -> list[Repeat]:
    """Find the files that a release without the journal may have put, along with files that have since changed."""
    last_ms = max((batch.modified_ms or 0 for batch in legacy.values()), default=0)
    if not (old := [file for file in new.files if file.modified_ms < last_ms]):
        return []
    if not retained_batches(context, legacy):
        cause = "they predate a put by an earlier release, whose messages have expired and cannot be compared"
        return [Repeat(old, cause, is_proven=False)]
    shared = {uri for uri, _ in shared_messages(context, new.with_files(old), options.input, legacy)}
    repeating = [file for file in old if file.uri in shared]
    return [Repeat(repeating, "they have messages that an earlier release put")] if repeating else []


def _refuse_or_skip(
    context: JobContext, puts: JournaledPut, repeats: Sequence[Repeat], identity: str, skips: bool
) -> None:
    if refused := [each for each in repeats if not (skips and each.is_proven)]:
        names = dict.fromkeys(file.name for each in refused for file in each.files)
        skip = "pass --skip-change-commits" if all(each.is_proven for each in refused) else "move them away"
        raise BadInput(
            f"New files may repeat messages that were already put: {describe_files(list(names))}. The reason: "
            f"{refused[0].cause}. No new file was put. To skip these files, including any rows they add, {skip}, and "
            "deliver the added rows separately. To put all of their rows, put only these files under a new --batch-id.",
            code="INPUT_REWRITTEN",
        )
    if skipped := list(dict.fromkeys(file for each in repeats for file in each.files)):
        puts.record([replace(entry, batch_id="") for entry in file_entries(context.spark, skipped, identity)])
        context.warn(f"Skipped {describe_files([file.name for file in skipped])}: {repeats[0].cause}.")


def _touched_and_changed(
    context: JobContext, files: Mapping[str, InputFile], known: Mapping[str, JournalInput]
) -> tuple[list[JournalInput], list[str]]:
    """Compare ingested files with their recorded size, modification time and checksum.

    Returns updated records for the files that were only touched, and the names of those whose content changed.
    """
    modified = [
        entry
        for name, entry in known.items()
        if not files[name].has_status(entry.size_bytes or 0, entry.modified_ms or 0)
    ]
    same_size = [entry for entry in modified if entry.size_bytes == files[entry.name].size_bytes]
    checksums = fingerprints(context.spark, [files[entry.name] for entry in same_size])
    touched = {
        entry.name: replace(
            entry, modified_ms=files[entry.name].modified_ms, version=inode_of(files[entry.name])
        )
        for entry, checksum in zip(same_size, checksums, strict=True)
        if checksum is not None and checksum == entry.fingerprint
    }
    return list(touched.values()), [entry.name for entry in modified if entry.name not in touched]


def _files_to_resume(
    context: JobContext,
    journal: Journal,
    batch: JournalBatch,
    files: Mapping[str, InputFile],
    changed: Sequence[str],
) -> list[InputFile]:
    """Return the files of an interrupted put in their original order, so that it can resume.

    Raises:
        JournalChangedError: If files changed before anything was appended. The put is cancelled and must start over.
        StoreError: If files are changed or missing and the put cannot be cancelled.
    """
    # A renamed file has an entry for each of its names.
    named = sorted(journal.inputs_of(batch), key=lambda entry: (entry.position or 0, entry.name in files))
    entries = list({entry.position: entry for entry in named}.values())
    # Row numbers do not depend on an empty file, which may since have been deleted, or filled and put again.
    present = {name for name, entry in journal.current().items() if entry.batch_id == batch.batch_id}
    entries = [entry for entry in entries if entry.name in present or not is_empty(entry)]
    unlisted = [entry.uri for entry in entries if entry.name not in files]
    modified = [entry.uri for entry in entries if entry.name in changed]
    if not unlisted and not modified:
        return [files[entry.name] for entry in entries]
    if not batch.appends and (modified or None in sizes_and_times(context.spark, unlisted)):
        context.commit(partial(plan_abandon, batch_id=batch.batch_id))
        raise JournalChangedError
    raise StoreError(
        f"Batch {batch.batch_id} is incomplete, with {sum(append.messages for append in batch.appends):,} messages "
        "appended. It cannot resume, because some of its files have changed or are not in this input: "
        f"{describe_files([*modified, *unlisted])}. Repeat the put with the original files. If they are gone, remove the "
        "batch's other files from the input (the ingestions table lists them) and put the missing rows under a new "
        "--batch-id.",
        code="BATCH_NOT_RESUMABLE",
    )
