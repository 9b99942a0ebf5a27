"""Recognize a directory that a job has written again, as Spark's `mode("overwrite")` does when a task is rerun.

Such a job deletes its earlier files and generates new names, which also happens if ingested files are moved away and new
ones arrive. Only a rewrite repeats messages of the files that have disappeared.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from commitlake.pipelines.engine.spark_internals.files import sizes_and_times
from commitlake.pipelines.messaging.inputs.files import InputFile, InputListing
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.stored_rows import retained_batches, shared_messages
from commitlake.pipelines.storage.log.ingestions import Journal, JournalInput, files_under, input_name
from commitlake.pipelines.storage.store.context import JobContext

# The names that Spark, Hadoop, Flink and pyarrow generate.
_GENERATED = re.compile(r"part-.*|[0-9a-f]{32}-[0-9]+\.parquet")
_JOB_ID = re.compile(r"[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")
# A directory whose files are moved away collects batches forever, so only its latest are compared.
COMPARED_BATCHES = 20


@dataclass(frozen=True)
class Repeat:
    """New files that repeat ingested messages, or may do so.

    Attributes:
        cause: The evidence, as the end of a sentence about the files.
        is_proven: Whether the files are known to have a message that was put before.
    """

    files: Sequence[InputFile]
    cause: str
    is_proven: bool = True


def job_outputs(files: Sequence[InputFile]) -> dict[tuple[str, str], list[InputFile]]:
    """Group the files with generated names by their directory's URI and by the id of the job that wrote them."""
    outputs = defaultdict(list)
    for file in files:
        directory, _, name = input_name(file.uri, "").rpartition("/")
        if _GENERATED.fullmatch(name):
            outputs[directory, job[0] if (job := _JOB_ID.search(name)) else ""].append(file)
    return outputs


def find_rewrites(
    context: JobContext, journal: Journal, new: InputListing, listed: Collection[str], options: InputOptions
) -> list[Repeat]:
    """Find the new files that have replaced ingested files of their directory.

    Args:
        listed: The journal names of all files of the input.
    """
    outputs = job_outputs(new.files)
    latest = _latest_batches(journal, {directory for directory, _ in outputs}, options.identity)
    gone = {
        directory: {
            batch_id: old
            for batch_id, old in batches.items()
            if old.name not in listed and next(sizes_and_times(context.spark, [old.uri])) is None
        }
        for directory, batches in latest.items()
    }
    suspects = {key: files for key, files in outputs.items() if gone.get(key[0])}
    if not suspects:
        return []
    batch_ids = {batch_id for batches in gone.values() for batch_id in batches}
    compared = new.with_files(file for files in suspects.values() for file in files)
    shared, retained = (
        shared_messages(context, compared, options, batch_ids),
        retained_batches(context, batch_ids),
    )
    repeats = []
    for (directory, _), files in suspects.items():
        batches, newest = gone[directory], next(reversed(latest[directory]))
        like = [old for each, old in batches.items() if any((file.uri, each) in shared for file in files)]
        if like:
            cause = f"{directory} was rewritten, and they repeat messages of files that are gone, such as {like[-1].uri}"
            repeats.append(Repeat(files, cause))
        elif newest in batches and newest not in retained:
            cause = f"they replace {batches[newest].uri}, whose messages have expired and cannot be compared"
            repeats.append(Repeat(files, cause, is_proven=False))
    return repeats


def _latest_batches(
    journal: Journal, directories: Collection[str], identity: str
) -> dict[str, dict[str, JournalInput]]:
    """Return each directory's latest batches of generated files, oldest first, with one file per batch."""
    unstarted = {batch.batch_id for batch in journal.batches.values() if not batch.appends}
    found: dict[str, dict[str, JournalInput]] = defaultdict(dict)
    for old in files_under(journal.snapshot, directories, identity):
        directory, _, name = old.uri.rpartition("/")
        is_stored = old.batch_id and old.batch_id not in unstarted
        if is_stored and directory in directories and _GENERATED.fullmatch(name):
            found[directory][old.batch_id or ""] = old
    return {directory: dict([*each.items()][-COMPARED_BATCHES:]) for directory, each in found.items()}
