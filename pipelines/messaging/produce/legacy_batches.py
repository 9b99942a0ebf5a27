"""Recognize files that were put by an earlier release, which did not record ingested files individually.

Such a put left only a digest of its whole listing in the log. This module reconstructs plausible earlier listings and
compares their digests: each file alone, each directory, and the input before its most recent files arrived.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from commitlake.pipelines.messaging.inputs.files import InputFile, input_digest
from commitlake.pipelines.storage.log.ingestions import JournalBatch

_FORMATS = ("jsonl", "parquet", "csv")
# Each candidate hashes the whole listing, so only this many are tried per ordering.
_MAX_CANDIDATES = 100


def legacy_file_batches(
    listed: Sequence[InputFile], unknown: Sequence[InputFile], legacy: Mapping[str, JournalBatch]
) -> Iterator[tuple[JournalBatch, Sequence[InputFile]]]:
    """Find which seemingly new files an earlier release already put. Yield each such batch with all of its files."""
    remaining = {file.uri for file in unknown}
    if not legacy or not remaining:
        return
    put_times = sorted(batch.modified_ms or 0 for batch in legacy.values())[-_MAX_CANDIDATES:]
    for files in sorted(_candidates(listed, remaining, put_times), key=len, reverse=True):
        if remaining.isdisjoint(file.uri for file in files):
            continue
        digests = (input_digest(format_, None, files) for format_ in _FORMATS)
        if batch := next((legacy[digest] for digest in digests if digest in legacy), None):
            remaining -= {file.uri for file in files}
            yield batch, files


def _candidates(
    listed: Sequence[InputFile], unknown: set[str], put_times: Sequence[int]
) -> Iterator[Sequence[InputFile]]:
    by_root, by_directory = defaultdict(list), defaultdict(list)
    for file in listed:
        by_root[file.root].append(file)
        directory = file.name
        while directory := directory.rpartition("/")[0]:
            by_directory[file.root, directory].append(file)
    yield from by_directory.values()
    for files in by_root.values():
        indexes = [index for index, file in enumerate(files) if file.uri in unknown]
        yield from ([files[index]] for index in indexes)
        # Files that are moved in keep old modification times, but their names often ascend.
        yield from (files[: index + 1] for index in indexes[-_MAX_CANDIDATES:])
        times = sorted({files[index].modified_ms for index in indexes})
        before_puts = {times[count - 1] for put_ms in put_times if (count := bisect_right(times, put_ms))}
        for until_ms in {*times[-_MAX_CANDIDATES:], *before_puts}:
            yield [file for file in files if file.modified_ms <= until_ms]
