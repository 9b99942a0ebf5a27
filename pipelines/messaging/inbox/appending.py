"""Append the lines of a batch to the commit log, in one commit."""

from collections.abc import Iterator, Sequence

from pyspark import SparkFiles

from commitlake.pipelines.engine.spark_internals.files import write_bytes
from commitlake.pipelines.engine.spark_internals.sessions import is_local
from commitlake.pipelines.messaging.inbox.reading import FileLines
from commitlake.pipelines.messaging.inputs.files import InputListing, files_at
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.put_input import BatchCounts, PutOptions, put_input
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import local_path

_OPTIONS = PutOptions(InputOptions("jsonl"), on_bad="quarantine", delays_from_birth=True)


def append_lines(context: JobContext, batch_id: str, files: Sequence[FileLines]) -> BatchCounts:
    """Put the files' lines under a batch id, unless the log has them. Invalid rows go to `rejected_messages`.

    The lines are joined in another directory, because Spark is slow with many tiny files, and its executors may not see
    the inbox.
    """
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
