"""Append the lines of a batch to the commit log, in one commit."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

from commitlake.pipelines.engine.spark_internals.files import write_bytes
from commitlake.pipelines.messaging.inbox.directory import flush_path
from commitlake.pipelines.messaging.inbox.reading import FileLines
from commitlake.pipelines.messaging.inputs.files import InputListing, files_at
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.put_input import BatchCounts, PutOptions, put_input
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import local_path
from commitlake.schemas import COMMITLOG, REJECTED_MESSAGES, Table

_OPTIONS = PutOptions(InputOptions("jsonl"), on_bad="quarantine", delays_from_birth=True)
# The operating system has long written any earlier commits.
_MAX_FLUSHED_COMMITS = 32


def append_lines(context: JobContext, batch_id: str, files: Sequence[FileLines]) -> BatchCounts:
    """Put the files' lines under a batch id, unless the log has them. Invalid rows go to `rejected_messages`.

    The lines are joined in the store's `_staging`, because Spark is slow with many tiny files, and its executors may not
    see the inbox.
    """
    parts = list(_joined(files))
    if not parts:
        return BatchCounts(batch_id)
    remove_staged(context.store, batch_id)
    directory = _staging(context.store, batch_id)
    try:
        for number, part in enumerate(parts):
            write_bytes(context.spark, f"{directory}/{number:06}.jsonl", part)
        listing = InputListing(directory, files_at(context.spark, directory))
        return put_input(context, listing, _OPTIONS, batch_id, journaled={})
    finally:
        remove_staged(context.store, batch_id)


def remove_staged(store: StoreTables, batch_id: str) -> None:
    """Delete the joined lines of a batch, which a killed drain leaves behind."""
    store.remove(_staging(store, batch_id))


def flush_store(store: StoreTables, has_rejected: bool) -> None:
    """Flush a local store's latest messages to the disk. Delta does not, and the inbox is about to lose its copy."""
    for table in (COMMITLOG, REJECTED_MESSAGES) if has_rejected else (COMMITLOG,):
        if (path := local_path(store.path(table))) is not None:
            _flush_table(store, table, Path(path))


def _flush_table(store: StoreTables, table: Table, root: Path) -> None:
    snapshot, log = store.snapshot(), store.delta(table)
    key, identity, newest = ("flushed", table.name), (snapshot.table_id(table),), snapshot.version(table)
    # A commit is readable only with those before it.
    first = max(store.cache.get(key, identity) or 0, newest + 1 - _MAX_FLUSHED_COMMITS)
    files = []
    for version in range(first, newest + 1):
        if (commit := log.commit(version)) is not None:
            files += [root / unquote(action["add"]["path"]) for action in commit.actions if "add" in action]
            files.append(root / "_delta_log" / f"{version:020}.json")
    checksums = [file.with_name(f".{file.name}.crc") for file in files]  # Hadoop verifies them
    for path in (*files, *checksums, *{file.parent for file in files}, root):
        with suppress(FileNotFoundError):
            flush_path(path)
    store.cache.put(key, identity, newest + 1)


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


def _staging(store: StoreTables, batch_id: str) -> str:
    return f"{store.path_of('_staging')}/{batch_id}"
