"""Put files or a Delta table: incrementally by default, or as a whole under an explicit batch id."""

import uuid
from contextlib import suppress
from dataclasses import replace

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.files import InputPaths, list_input, path_list
from commitlake.pipelines.messaging.inputs.stdin import is_stream, spooled
from commitlake.pipelines.messaging.produce.delta_source import DeltaSource
from commitlake.pipelines.messaging.produce.file_warnings import warn_of_skipped
from commitlake.pipelines.messaging.produce.ingest_delta import DeltaOptions, ingest_delta
from commitlake.pipelines.messaging.produce.ingest_files import ingest_files
from commitlake.pipelines.messaging.produce.journaled_put import JournalChangedError
from commitlake.pipelines.messaging.produce.put_input import BatchCounts, PutOptions, put_input
from commitlake.pipelines.messaging.produce.whole_inputs import put_whole
from commitlake.pipelines.storage.log.ingestions import input_name
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.schemas.ingestions import INGESTIONS


def put_paths(
    context: JobContext, paths: InputPaths, options: PutOptions, batch_id: str | None, delta: DeltaOptions
) -> list[BatchCounts]:
    """Put the input at `paths` and return the counts of its batches, oldest first."""
    streams = [is_stream(path) for path in path_list(paths)]
    if batch_id is None and not any(streams):
        return _ingest(context, paths, options, delta)
    if batch_id is None and not all(streams):
        raise BadInput(
            "The input mixes files with stdin or a pipe, but only files can be tracked for incremental ingestion. Put "
            "them separately, or pass a --batch-id to put everything as one batch.",
            code="INVALID_OPTION",
        )
    expect_no_delta_options(delta)
    with spooled(context, paths) as files:
        listing = list_input(context.spark, files, options.input)
        warn_of_skipped(context, listing)
        if not listing.files:
            return []
        if listing.version is not None:
            listing = DeltaSource(context.spark, listing).in_commit_order(listing)
        if all(streams):
            return [put_input(context, listing, options, batch_id or f"stdin-{uuid.uuid4().hex}")]
        assert batch_id is not None
        spools = [path for path, is_spool in zip(files, streams, strict=True) if is_spool]
        temporary = {
            input_name(file.uri, "") for path in spools for file in list_input(context.spark, path).files
        }
        return [put_whole(context, listing, options, batch_id, temporary)]


def expect_no_delta_options(delta: DeltaOptions) -> None:
    """Raise BadInput if an option that applies only to incremental ingestion is set."""
    if delta != DeltaOptions():
        raise BadInput(
            "--starting-version applies only to a Delta table, and --skip-change-commits only to a Delta table or files. "
            "Neither applies with --batch-id.",
            code="INVALID_OPTION",
        )


def _ingest(
    context: JobContext, paths: InputPaths, options: PutOptions, delta: DeltaOptions
) -> list[BatchCounts]:
    counts: dict[str, BatchCounts] = {}
    while True:
        # Pin the journal before listing, so that it cannot refer to files or versions newer than the listing.
        snapshot = context.store.snapshot()
        snapshot.version(INGESTIONS)
        listing = list_input(context.spark, paths, options.input)
        warn_of_skipped(context, listing)
        if listing.version is None:
            expect_no_delta_options(replace(delta, skip_change_commits=False))
            batches = ingest_files(context, snapshot, listing, options, delta.skip_change_commits)
        else:
            batches = ingest_delta(context, snapshot, listing, options, delta)
        with suppress(JournalChangedError):
            for batch in batches:
                # After replanning, this run's own batches are reported again as skipped.
                if not batch.is_skipped or batch.batch_id not in counts:
                    counts[batch.batch_id] = batch
            return list(counts.values())
