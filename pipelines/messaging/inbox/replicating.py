"""Keep an inbox's batches until enough replicas have their messages, and put them again on a master that lacks them."""

import time
from collections.abc import Collection, Mapping
from dataclasses import replace

import numpy as np
from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inbox.appending import remove_staged
from commitlake.pipelines.messaging.inbox.batch import (
    MANIFEST,
    ClaimedBatch,
    Manifest,
    RecordIdentity,
    new_batch_id,
)
from commitlake.pipelines.messaging.inbox.directory import KEPT
from commitlake.pipelines.messaging.inbox.kept import KeptBatches
from commitlake.pipelines.messaging.inbox.reading import FileLines
from commitlake.pipelines.messaging.inbox.result import InboxResult
from commitlake.pipelines.messaging.inbox.steps import (
    append_batch,
    delete_batch,
    quarantine_unprovable,
    read_batch,
)
from commitlake.pipelines.storage.log.append import commit_append
from commitlake.pipelines.storage.log.append_ids import near_batches
from commitlake.pipelines.storage.log.claims import at_offsets, spans_of_offsets
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, PlannedContents
from commitlake.pipelines.storage.store.planned import expect_last_append_intact
from commitlake.pipelines.storage.store.replicas import is_acknowledged, read_slaves
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.table_commit import flush_commit
from commitlake.schemas import COMMITLOG

# A drain deletes or replays at most this many kept batches, each of which costs a few flushes.
MAX_KEPT_PER_DRAIN = 200
# The drain warns once a batch has been kept this long.
LATE_SECONDS = 60

Batches = Mapping[ClaimedBatch, Manifest]


def delete_or_keep(
    context: JobContext,
    kept: KeptBatches,
    batches: Batches,
    end_offset: int | None,
    original_offset: int | None = None,
) -> InboxResult:
    """Finish batches whose messages end by `end_offset`, which is None if the store has refused them all.

    Args:
        original_offset: If the batches were just found to have only repeats, the newest record with one of their keys.
    """
    result = InboxResult()
    is_needed = end_offset is not None and not _is_replicated(context.store.snapshot(), end_offset)
    original = None
    if is_needed and original_offset is not None:
        original = next(iter(_records_at(context.store.snapshot(), [original_offset])), None)
    for batch, manifest in batches.items():
        if end_offset is not None and is_needed:
            if original is not None:
                batch.record(replace(manifest, last_original=original))
            kept.keep(batch, len(manifest.files), end_offset)
            result = result.followed_by(InboxResult(files=len(manifest.files)))
        else:
            result = result.followed_by(delete_batch(context, batch, manifest))
            kept.forget(batch)
    return result


def release_replicated(context: JobContext, snapshot: Snapshot, kept: KeptBatches) -> InboxResult:
    """Delete the oldest kept batches, if enough replicas have their messages or retention has deleted those."""
    quarantined = 0
    for name in kept.of_this_term[:MAX_KEPT_PER_DRAIN]:
        has_expired = name.end_offset <= read_log_offsets(snapshot).min_offset
        if not (has_expired or _is_replicated(snapshot, name.end_offset)):
            break
        batch = kept.batch(name)
        quarantined += delete_batch(context, batch, _manifest_of(batch)).quarantined
        kept.forget(batch)
    kept.remove_if_empty()
    return InboxResult(quarantined=quarantined)


def is_rewound(snapshot: Snapshot, kept: KeptBatches) -> bool:
    """Return whether metadata shows that the log has lost the newest kept batch, as after a restore or a repair."""
    if not (names := kept.of_this_term):
        return False
    offsets = read_log_offsets(snapshot)
    if offsets.next_offset < names[-1].end_offset:
        return True
    manifests = (_manifest_of(kept.batch(name)) for name in reversed(names))
    if (manifest := next((each for each in manifests if each.last_original is None), None)) is None:
        return False
    may_have_expired = manifest.verified_offset < offsets.min_offset
    return not (may_have_expired or snapshot.may_have(COMMITLOG, near_batches(*manifest.ids)))


def replay(context: JobContext, kept: KeptBatches, max_files: int, max_bytes: int) -> InboxResult:
    """Adopt the oldest batches of earlier terms, up to the limits, and put those that the log lacks.

    They share one append, because a long outage of the slaves leaves a small batch for each of its cycles.
    """
    batches = _oldest_of_earlier_terms(kept, max_files, max_bytes)
    if attempts := {each.batch_id for each in batches.values() if each.replayed_in == kept.term}:
        commit_append(context, _plan_fence)
        for batch_id in attempts:
            remove_staged(context.store, batch_id)
    snapshot = context.store.snapshot()
    log_end = read_log_offsets(snapshot).next_offset  # pins the log after its start offset
    stored = _stored_batches(snapshot, batches)
    flush_commit(context.store.delta(COMMITLOG), snapshot.version(COMMITLOG))
    # Retention raises the start offset before it deletes rows, so read the offset after the log.
    log_start = read_log_offsets(context.store.snapshot()).min_offset
    result = replace(delete_or_keep(context, kept, stored, log_end), files=0)
    missing = {batch: manifest for batch, manifest in batches.items() if batch not in stored}
    for batch in [batch for batch, manifest in missing.items() if manifest.verified_offset < log_start]:
        result = result.followed_by(quarantine_unprovable(context, batch, missing.pop(batch)))
        kept.forget(batch)
    return result.followed_by(_put_again(context, kept, missing, log_end)) if missing else result


def warn_of_kept(context: JobContext, snapshot: Snapshot, kept: KeptBatches) -> None:
    """Warn if the kept files are not about to be released, and again whenever their number has grown tenfold."""
    if not (names := kept.of_this_term) or _is_replicated(snapshot, names[0].end_offset):
        return
    slaves = read_slaves(snapshot)
    if time.time() - names[0].kept_ms / 1_000 < LATE_SECONDS and any(
        each.in_sync for each in slaves.values()
    ):
        return
    files = sum(name.files for name in kept.names)
    positions = [f"{name} is at offset {slave.acked_offset}" for name, slave in sorted(slaves.items())]
    context.warn_once(
        f"Keeping {plural(files, 'file')} in {kept.inbox / KEPT}, because too few replicas have the log up to offset "
        f"{names[-1].end_offset} ({'; '.join(positions) or 'no slave has reported'}). The messages were put, and the "
        "directory grows until they are replicated. Run `commitlake replicate` for the slaves, or lower inSyncReplicas.",
        f"kept in {kept.inbox} since {names[0].kept_ms}: {len(str(files))} digits",
    )


def _is_replicated(snapshot: Snapshot, offset: int) -> bool:
    """A store that was demoted during the drain cannot tell, so it leaves the batch to its successor."""
    role = settings_now(snapshot)["brokerRole"]
    return bool(role == "ASYNC_MASTER" or (role == "SYNC_MASTER" and is_acknowledged(snapshot, offset)))


def _manifest_of(batch: ClaimedBatch) -> Manifest:
    if (manifest := batch.manifest()) is None:
        raise StoreError(
            f"The kept batch {batch.directory} has no {MANIFEST}, so it is unknown whether the log has its messages. If "
            "they are missing, move its files back into the inbox. Then remove the directory.",
            code="INBOX_UNAVAILABLE",
        )
    return manifest


def _oldest_of_earlier_terms(kept: KeptBatches, max_files: int, max_bytes: int) -> Batches:
    batches, files, size_bytes = dict[ClaimedBatch, Manifest](), 0, 0
    for batch in map(kept.batch, kept.of_earlier_terms[:MAX_KEPT_PER_DRAIN]):
        manifest = _manifest_of(batch)
        files += len(manifest.files)
        size_bytes += sum(file.size_bytes for file in manifest.files)
        if batches and (files > max_files or size_bytes > max_bytes):
            break
        batches[batch] = manifest
    return batches


def _stored_batches(snapshot: Snapshot, batches: Batches) -> Batches:
    """Select the batches whose append the log has, and the batches of repeats whose originals it has.

    Putting such repeats again would revive an original that has been cancelled since.
    """
    manifests = batches.values()
    stored_ids = _stored_among(snapshot, [each for manifest in manifests for each in manifest.ids])
    originals = _records_at(snapshot, [each.last_original.offset for each in manifests if each.last_original])
    return {
        batch: each
        for batch, each in batches.items()
        if not stored_ids.isdisjoint(each.ids) or each.last_original in originals
    }


def _records_at(snapshot: Snapshot, offsets: list[int]) -> set[RecordIdentity]:
    """Identify the log's records at those of the offsets that it has."""
    if not offsets:
        return set()
    near = snapshot.read(COMMITLOG, at_offsets(spans_of_offsets(np.unique(offsets))))
    # Collects at most one row per kept batch.
    rows = (
        near.where(F.col("physical_offset").isin(*offsets)).select("physical_offset", "append_id").collect()
    )
    return {RecordIdentity(row.physical_offset, row.append_id) for row in rows}


def _plan_fence(snapshot: Snapshot) -> Plan:
    """Plan an empty append, after which the JVM of a killed replay can no longer commit."""
    expect_last_append_intact(snapshot)
    return Plan((snapshot.append(COMMITLOG, [], planned=PlannedContents(0)),))


def _stored_among(snapshot: Snapshot, batch_ids: Collection[str]) -> set[str]:
    """Return those of the batch ids that the log has. They sort by offset, so their range is a small part of it."""
    near = between("append_id", f"{min(batch_ids)}:", f"{max(batch_ids)};")
    if not snapshot.may_have(COMMITLOG, near):
        return set()
    # Collects one row per append.
    appends = snapshot.read(COMMITLOG, near).select("append_id").distinct().collect()
    return {row.append_id.rpartition(":")[0] for row in appends}.intersection(batch_ids)


def _put_again(context: JobContext, kept: KeptBatches, batches: Batches, log_end: int) -> InboxResult:
    batch_id, recorded = new_batch_id(log_end), {}
    lines: list[FileLines] = []
    quarantined = 0
    for batch, manifest in batches.items():
        read = read_batch(context, batch, files := batch.present(manifest))
        quarantined += len(files) - len(read)
        lines += read.values()
        # The fence has shown that an attempt of this term was never appended, so no replica has its id.
        earlier_ids = manifest.earlier_ids if manifest.replayed_in == kept.term else manifest.ids
        verified_offset = min(manifest.verified_offset, log_end)
        recorded[batch] = Manifest(batch_id, verified_offset, tuple(read), earlier_ids, kept.term)
        batch.record(recorded[batch])
    context.info(
        f"putting {plural(len(lines), 'kept file')} again, because this store's log lacks the messages"
    )
    put = append_batch(context, kept.inbox, batch_id, lines)
    finished = delete_or_keep(context, kept, recorded, put.end_offset, put.original_offset)
    return replace(put.result, quarantined=quarantined).followed_by(finished)
