"""Recognize a directory that a job has written again, as Spark's `mode("overwrite")` does when a task is rerun.

Such a job deletes its earlier files and generates new names, which also happens if ingested files are moved away and new
ones arrive. Only a rewrite repeats most messages of the files that have disappeared. Messages that have expired
are no evidence, so a directory can get its deliveries at longer intervals than the retention.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from commitlake.pipelines.engine.spark_internals.files import sizes_and_times
from commitlake.pipelines.messaging.inputs.files import InputFile, InputListing
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.stored_rows import Overlap, overlaps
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


def is_rewrite(overlap: Overlap, gone_messages: int) -> bool:
    """Decide whether two outputs are runs of one task: they share several messages, and most of the smaller output.

    Separate deliveries can have a few equal messages, such as a heartbeat, which may be all that one of them has.

    Args:
        gone_messages: The messages of the batch's files in this directory. The batch may include other directories.
    """
    return overlap.shared > 1 and 2 * overlap.shared > min(overlap.given, overlap.stored, gone_messages)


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
            if old[-1].name not in listed and next(sizes_and_times(context.spark, [old[-1].uri])) is None
        }
        for directory, batches in latest.items()
    }
    suspects = [(directory, files) for (directory, _), files in outputs.items() if gone.get(directory)]
    if not suspects:
        return []
    groups = {file.uri: number for number, (_, files) in enumerate(suspects) for file in files}
    compared = new.with_files(file for file in new.files if file.uri in groups)
    batch_ids = {batch_id for batches in gone.values() for batch_id in batches}
    found = overlaps(context, compared, options, groups, batch_ids)
    repeats = []
    for number, (directory, files) in enumerate(suspects):
        like = [
            old[-1].uri
            for batch_id, old in gone[directory].items()
            if (overlap := found.get((number, batch_id)))
            and is_rewrite(overlap, sum(each.messages for each in old))
        ]
        if like:
            cause = f"{directory} was rewritten, and they repeat messages of files that are gone, such as {like[-1]}"
            repeats.append(Repeat(files, cause))
    return repeats


def _latest_batches(
    journal: Journal, directories: Collection[str], identity: str
) -> dict[str, dict[str, list[JournalInput]]]:
    """Return the generated files of each directory's latest batches, oldest first."""
    unstarted = {batch.batch_id for batch in journal.batches.values() if not batch.appends}
    found: dict[str, dict[str, list[JournalInput]]] = defaultdict(dict)
    for old in files_under(journal.snapshot, directories, identity):
        directory, _, name = old.uri.rpartition("/")
        is_stored = old.batch_id and old.batch_id not in unstarted
        if is_stored and directory in directories and _GENERATED.fullmatch(name):
            found[directory].setdefault(old.batch_id or "", []).append(old)
    return {directory: dict([*each.items()][-COMPARED_BATCHES:]) for directory, each in found.items()}
