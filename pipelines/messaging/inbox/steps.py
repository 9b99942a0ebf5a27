"""The steps that new, interrupted and kept batches share: read, append, quarantine and delete."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inbox.appending import append_lines
from commitlake.pipelines.messaging.inbox.batch import ClaimedBatch, Manifest
from commitlake.pipelines.messaging.inbox.half_files import TRANSACTION_START
from commitlake.pipelines.messaging.inbox.listing import InboxFile, is_message_file
from commitlake.pipelines.messaging.inbox.reading import FileLines, read_lines
from commitlake.pipelines.messaging.inbox.result import InboxResult
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets


@dataclass(frozen=True)
class InboxAppend:
    """The outcome of a batch's put.

    Attributes:
        end_offset: An offset by which its messages end, or None if the store has refused them all.
        original_offset: If the batch has only repeats, the offset of the newest record with one of its keys.
    """

    result: InboxResult
    end_offset: int | None
    original_offset: int | None


def read_batch(
    context: JobContext, batch: ClaimedBatch, files: Sequence[InboxFile]
) -> dict[InboxFile, FileLines]:
    """Read claimed files, and quarantine those that could fail the put."""
    lines = {}
    for file in files:
        try:
            lines[file] = read_lines(batch.directory, file)
        except BadInput as failure:
            _quarantine(context, batch, file.name, str(failure))
    return lines


def append_batch(context: JobContext, inbox: Path, batch_id: str, lines: Sequence[FileLines]) -> InboxAppend:
    """Append lines under a recorded id."""
    counts = append_lines(context, batch_id, lines)
    if counts.rejected:
        has_transactions = any(each.content.startswith(TRANSACTION_START) for each in lines)
        context.warn(
            f"The store refused {plural(counts.rejected, 'message')} of the inbox {inbox}. The table "
            f"rejected_messages has each with its reason, under the batch_id {batch_id}."
            + (f" The first reason is: {counts.first_reason.rstrip('.')}." if counts.first_reason else "")
            + has_transactions
            * (
                " A message with a producer_group belongs to a transaction, which has committed if its `transaction` is "
                "false, and may have committed otherwise."
            )
        )
    # A repeat is only as safe as the earlier message with its key.
    has_earlier = counts.already or counts.duplicates
    end = read_log_offsets(context.store.snapshot()).next_offset if has_earlier else counts.next_offset
    result = InboxResult(
        counts.messages,
        rejected=counts.rejected,
        created_topics=counts.created_topics,
        duplicates=counts.duplicates,
        cancelled=counts.cancelled,
    )
    has_append = counts.appended or counts.already
    return InboxAppend(result, end, None if has_append else counts.holder_offset)


def delete_batch(context: JobContext, batch: ClaimedBatch, manifest: Manifest) -> InboxResult:
    """Delete a batch whose files were put, but quarantine any content that the manifest does not cover."""
    sizes, files, quarantined = {file.name: file.size_bytes for file in manifest.files}, 0, 0
    for name in filter(is_message_file, os.listdir(batch.directory)):
        if name not in sizes:
            reason = (
                f"{name} was not put, because the file system reported that it had not moved. Move the file back into "
                "the inbox."
            )
        elif os.lstat(batch.directory / name).st_size != sizes[name]:
            reason = (
                f"{name} was still being written. Its first {sizes[name]:,} bytes were put, so send only the rest "
                "again. Write each file under a name that starts with a dot, and then rename it."
            )
        else:
            files += 1
            continue
        _quarantine(context, batch, name, reason)
        quarantined += 1
    batch.delete()
    return InboxResult(files=files, quarantined=quarantined)


def quarantine_unprovable(context: JobContext, batch: ClaimedBatch, manifest: Manifest) -> InboxResult:
    """Quarantine a batch that may have been appended to a part of the log that has expired."""
    reason = (
        f"Batch {manifest.batch_id} was left unfinished, and retention has since deleted the part of the log that would "
        "show whether its messages were appended. If they are missing, move the file back into the inbox."
    )
    files = batch.present(manifest)
    for file in files:
        _quarantine(context, batch, file.name, reason)
    return InboxResult(quarantined=len(files)).followed_by(delete_batch(context, batch, manifest))


def _quarantine(context: JobContext, batch: ClaimedBatch, name: str, reason: str) -> None:
    context.warn(f"Quarantined {batch.quarantine(name, reason)}. {reason}")
