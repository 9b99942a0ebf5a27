"""Append the lines of a batch to the commit log, in one commit."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import pyarrow as pa
from pyspark import SparkFiles

from commitlake.pipelines.engine.spark_internals.files import write_bytes
from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.messaging.inbox.own_rows import as_table
from commitlake.pipelines.messaging.inbox.reading import FileLines
from commitlake.pipelines.messaging.inputs.files import InputListing, files_at
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.put_input import (
    BatchCounts,
    InvalidRowsError,
    PutOptions,
    put_input,
)
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import local_path

_OPTIONS = PutOptions(InputOptions("jsonl"), on_bad="quarantine", delays_from_birth=True, are_sends=True)


def append_lines(context: JobContext, batch_id: str, files: Sequence[FileLines]) -> BatchCounts:
    """Put the files' lines under a batch id, unless the log has them. Invalid rows go to `rejected_messages`.

    Sends of `Producer` and the gateway are put as typed rows. If any file is of another kind or any row is invalid, the
    whole batch is put as JSON Lines, so that it keeps its order and `rejected_messages` gets the original line.
    """
    if (rows := _typed_rows(files)) is not None:
        options = replace(_OPTIONS, on_bad="reject")
        with suppress(InvalidRowsError):  # nothing was written
            return put_input(context, InputListing.of_rows(batch_id, rows), options, batch_id, journaled={})
    return _put_json_lines(context, batch_id, [file.without_rows() for file in files])


def _typed_rows(files: Sequence[FileLines]) -> pa.Table | None:
    if not files or any(file.rows is None for file in files):
        return None
    return as_table([row for file in files for row in file.rows or ()])


def _put_json_lines(context: JobContext, batch_id: str, files: Sequence[FileLines]) -> BatchCounts:
    """Join the lines in another directory: Spark is slow with many tiny files, and its executors may not see the inbox."""
    parts = list(_joined(files))
    if not parts:
        return BatchCounts(batch_id)
    directory = _staging(context.store, batch_id)
    context.store.remove(directory)
    try:
        for number, part in enumerate(parts):
            write_bytes(context.spark, f"{directory}/{number:06}.jsonl", part)
        listing = InputListing(
            directory, files_at(context.spark, directory), plain_fields=_plain_fields(files)
        )
        return put_input(context, listing, _OPTIONS, batch_id, journaled={})
    finally:
        context.store.remove(directory)


def remove_staged(store: StoreTables, batch_id: str) -> None:
    """Delete the joined lines of a batch, which a killed drain leaves behind."""
    store.remove(_in_store(store, batch_id))


def _joined(files: Sequence[FileLines]) -> Iterator[bytes]:
    """Join the files, but end a part after one with message batches, which would otherwise run on into the next."""
    part: list[bytes] = []
    for file in files:
        part.append(file.content)
        if file.has_batches:
            yield b"".join(part)
            part = []
    if any(part):
        yield b"".join(part)


def _plain_fields(files: Sequence[FileLines]) -> frozenset[str] | None:
    fields = {file.plain_fields for file in files}
    return None if None in fields else frozenset().union(*filter(None, fields))


def _staging(store: StoreTables, batch_id: str) -> str:
    """A local master can use Spark's temporary directory, which saves a remote store about 25 requests per drain."""
    if local_path(store.uri) is None and is_local(store.spark):
        return f"file:{SparkFiles.getRootDirectory()}/{batch_id}"
    return _in_store(store, batch_id)


def _in_store(store: StoreTables, batch_id: str) -> str:
    return f"{store.path_of('_staging')}/{batch_id}"
