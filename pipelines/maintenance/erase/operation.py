"""The erase operation: remove the content of selected messages from every file of a store."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from pyspark.sql import Row
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, StoreError, describe_failure
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.maintenance.erase import journal
from commitlake.pipelines.maintenance.erase.apply import ErasureProgress, advance_erasures, not_rejoined
from commitlake.pipelines.maintenance.erase.feed_messages import expect_no_snapshots
from commitlake.pipelines.maintenance.erase.journal import (
    COMPLETE,
    GRACE_MS,
    REDACTED,
    Erasure,
    read_erasures,
)
from commitlake.pipelines.maintenance.erase.leftovers import has_expired_messages
from commitlake.pipelines.maintenance.erase.materialized import has_unsearched_files
from commitlake.pipelines.maintenance.erase.predicate import Predicate
from commitlake.pipelines.maintenance.erase.reach import MAX_NAMED, out_of_reach, unsearched
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.selection import Selection, select, slaves_may_differ
from commitlake.pipelines.maintenance.erase.shared import SharedMessages
from commitlake.pipelines.reading.query.predicate_warnings import warn_of_misses
from commitlake.pipelines.storage.provisioning.create import make_tables
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.former_replicas import other_directories, read_former_replicas
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.replicas import has_followed, read_slaves
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import format_time
from commitlake.schemas import COMMITLOG, CUT_ROWS, ERASURES, MATERIALIZED_TABLES, PROGRESS, REJECTED_MESSAGES

MAX_SHARED_OFFSETS = 100


@dataclass(frozen=True)
class EraseResult(OperationResult):
    """The outcome of an erasure, or in a dry run the expected outcome.

    Attributes:
        matched: Log records that the predicate selected.
        erased: Log records erased: the matches, their copies and their trace messages.
        by_topic: Those records per topic, except copies that other jobs appended during the run.
        cut_rows: Truncated records erased, including those of slaves.
        rejected: Rejected input rows erased.
        expired: Expired messages that were erased from materialized tables.
        erasure_id: The id in the table `erasures`. None in a dry run, or if nothing was selected and no
            message has expired.
        state: `complete` if no file of the store or its slaves holds the data, or `redacted` while old files do. It also
            covers earlier erasures that were incomplete. None in a dry run, or if there was nothing to do.
        files_rewritten: Data files of this store that were replaced. 0 in a dry run.
        bytes_rewritten: Their size.
        waiting_for: Why `purge` could not complete the erasure.
        still_readable: The materialized tables from which the rows could not be deleted, each with the cause.
        out_of_reach: Places that the erasure does not cover and that may still hold the data.
        shared: The physical offsets of the first 100 erased messages that also hold other people's rows, which
            materialized tables keep.
        unsplit: Likewise, those that may hold other people's rows, and that `whole_messages` erases with all of them.
    """

    matched: int
    erased: int
    by_topic: Mapping[str, int]
    cut_rows: int
    rejected: int
    expired: int
    erasure_id: str | None = None
    state: str | None = None
    files_rewritten: int = 0
    bytes_rewritten: int = 0
    waiting_for: tuple[str, ...] = ()
    still_readable: tuple[str, ...] = field(default=(), metadata=PYTHON_ONLY)
    out_of_reach: tuple[str, ...] = ()
    shared: tuple[int, ...] = ()
    unsplit: tuple[int, ...] = ()


def erase(
    context: JobContext,
    where: str,
    reason: str,
    *,
    topic: str | None = None,
    expired_where: Mapping[str, str] | None = None,
    dry_run: bool = False,
    purge: bool = True,
    whole_messages: bool = False,
) -> EraseResult:
    """Irreversibly remove the bodies, keys, tags and user properties of the matching messages and of all their copies.

    The records keep their offsets, and no reader returns them again. The files that held them are deleted before the
    call returns. Idempotent and safe to run concurrently with other jobs; an interrupted run resumes.
    If `where` selects only some elements of an array that a materialized table turns into rows, the other rows stay.

    Args:
        where: A SQL predicate over the view `messages`. It is not stored.
        reason: Recorded in the table `erasures`, such as a ticket number. It should not name the person.
        topic: Evaluate `where` over this topic's typed view instead.
        expired_where: Predicates for the data of expired messages that `where` cannot read. Each key is a materialized
            table or `message_traces`, and its predicate reads the columns there. They are not stored.
        dry_run: Report what would be erased, without writing.
        purge: Delete the old files now, for all incomplete erasures and on slaves too. Time travel to them is lost, and
            a running query that needs them fails. If false, they stay for the store's history, and at most
            until the first `maintain` seven days later.
        whole_messages: Erase the matching messages even if that also destroys other people's data: their rows in the
            same message, or their messages in a batch that a broker stored as one record.

    Raises:
        BadInput: If the predicate is invalid, the reason is empty, or the store is a slave.
        StoreError: If a replica that may hold further matches cannot be searched, data of expired messages needs
            `expired_where`, `where` is NULL for a body that cannot be decoded, or other people's data would be erased
            without `whole_messages`. Nothing is erased then.
    """
    if not reason.strip():
        raise BadInput(
            "--reason is empty; expected a reference such as a ticket number.", code="INVALID_OPTION"
        )
    store = context.store
    expect_master(store.snapshot())
    snapshot = store.snapshot()
    for table in (PROGRESS, ERASURES):
        snapshot.version(table)  # pinned first, so that they are never ahead of the log
    log_end = read_log_offsets(snapshot).next_offset
    expect_no_snapshots(snapshot, topic)
    predicate = Predicate.parse(snapshot, where, topic)
    with context.progress("searching", None):
        selection = select(
            snapshot, predicate, _searchable_slaves(context, snapshot), expired_where or {}, context.now_ms
        )
    topics = _count_by_topic(selection.log)
    if (losses := "; ".join(_losses_of_others(topics, selection.shared))) and not whole_messages:
        if not dry_run:
            raise StoreError(
                f"Nothing was erased, because {losses}. To erase that data too, pass --whole-messages.",
                code="ERASURE_COVERS_OTHERS",
            )
        context.warn(f"the erasure needs --whole-messages, because {losses}")
    result = _summary(context, snapshot, predicate, selection, topics)
    has_matches = bool(result.erased or result.cut_rows or result.rejected or result.expired)
    warn_of_misses(context, snapshot, where, has_matches, reads_body=topic is not None)
    if dry_run:
        context.info("dry run: nothing was erased")
        return result
    now_ms = context.now_ms
    # The person's messages may have expired, and still be in replaced files and backups.
    if has_matches or has_expired_messages(snapshot) or has_unsearched_files(store):
        make_tables(store)  # a store of an earlier format lacks some
        for matching in selection.single_rows:
            matching.delete()
        erasure = Erasure.new(context.run_id, reason, now_ms, now_ms + (0 if purge else GRACE_MS), log_end)
        found = {
            COMMITLOG.name: selection.log.rows,
            CUT_ROWS.name: selection.cut_rows,
            REJECTED_MESSAGES.name: selection.rejected,
            MATERIALIZED_TABLES.name: selection.materialized,
        }
        selected = {name: rows for name, rows in found.items() if rows is not None}
        if not selection.log.count and all(rows.isEmpty() for rows in selected.values()):
            selected = {COMMITLOG.name: context.spark.range(1)}  # one row that names no record
        if not has_matches:
            context.info(
                "nothing matched, but an erasure is recorded to delete old files that cannot be searched"
            )
        plan = journal.plan_record
        if (remainders := selection.shared.remainders) is not None:
            plan = partial(journal.plan_record_with_remainders, remainders=remainders.rows, searched=snapshot)
        context.commit(partial(plan, erasure=erasure, found=selected))
        result = replace(result, erasure_id=erasure.erasure_id)
    incomplete = [each.erasure_id for each in read_erasures(store.snapshot()) if each.state != COMPLETE]
    if purge:
        context.commit(partial(journal.plan_purge_by, purge_ms=dict.fromkeys(incomplete, now_ms)))
    with context.progress("erasing and purging" if purge else "erasing", None, "tables") as advance:
        progress = advance_erasures(
            store, context.now_ms, purges_slaves=purge, at_once=purge, advance=advance
        )
    _report(context, progress)
    waiting = [each for each in read_erasures(store.snapshot()) if each.state != COMPLETE]
    if waiting and not progress.obstacles:
        due = format_time(max(each.purge_ms for each in waiting))
        context.info(f"old files still hold the data; `maintain` deletes them from {due}")
    return replace(
        result,
        erased=result.erased + progress.late_copies,
        state=REDACTED if waiting else COMPLETE if incomplete else None,
        files_rewritten=progress.rewritten.files,
        bytes_rewritten=progress.rewritten.size_bytes,
        waiting_for=tuple(progress.obstacles),
        still_readable=tuple(progress.still_readable),
    )


def resume_erasures(context: JobContext, *, at_once: bool = False) -> ErasureProgress:
    """Finish interrupted erasures, complete those whose time has come, and warn about any that has to wait."""
    progress = advance_erasures(context.store, context.now_ms, at_once=at_once)
    _report(context, progress)
    return progress


def _report(context: JobContext, progress: ErasureProgress) -> None:
    context.wrote = context.wrote or bool(progress.applied or progress.completed or progress.rewritten.files)
    for obstacle in progress.obstacles:
        context.warn(f"an erasure is not complete: {obstacle}")


def _searchable_slaves(context: JobContext, master: Snapshot) -> list[Snapshot]:
    """Return the slaves. Raises StoreError if a replica from before a failover may still have a diverging log."""
    slaves = list(_slaves(context, master))
    rejoined = [each.store.uri for each in slaves if has_followed(each, master.store.uri)]
    if missing := other_directories(read_former_replicas(master), [master.store.uri, *rejoined]):
        raise StoreError(
            f"Nothing was erased, because {not_rejoined(missing, master.store.uri)}.",
            code="REPLICA_NOT_SEARCHED",
        )
    return slaves


def _slaves(context: JobContext, master: Snapshot) -> Iterator[Snapshot]:
    """Open the registered slaves. One that may hold messages of its own must be searched while we have the predicate."""
    for replica in read_slaves(master).values():
        try:
            yield StoreTables.open(context.spark, replica.uri).snapshot()
        except Exception as failure:
            if context.is_interruption(failure):
                raise
            if slaves_may_differ(master):
                raise StoreError(
                    f"Slave {replica.replica_id} may hold matching messages that this store no longer has, but cannot be "
                    f"opened: {describe_failure(failure)}. Nothing was erased. Retry when it is back or, if it is "
                    f"decommissioned, run `commitlake maintain --forget-replica {shlex.quote(replica.replica_id)}`.",
                    code="REPLICA_NOT_SEARCHED",
                ) from failure


def _count_by_topic(records: RowSet) -> list[Row]:
    """Return each `topic` with its number of `records`, and the number of messages that are `batched` in them, or None."""
    batched = F.sum(F.when(F.col("messages") > 1, F.col("messages"))).alias("batched")
    return (
        records.rows.groupBy("topic").agg(F.count("*").alias("records"), batched).orderBy("topic").collect()
    )


def _losses_of_others(topics: Sequence[Row], shared: SharedMessages) -> Iterator[str]:
    """Describe the data that the erasure would destroy, although the predicate may not be meant for it."""
    for each in topics:
        if each.batched:
            covered = plural(each.batched, "message")
            yield f"{each.topic} stores batches as single records, so the erasure covers {covered}"
    if shared.unsplit is not None:
        yield (
            f"other people's rows may be in {_describe(shared.unsplit, _first_offsets(shared.unsplit))}. They stay only "
            "if this store has a materialized table that explodes an array, and --where selects its elements, as in "
            "`exists(data, item -> item.buyer = 42)`"
        )


def _summary(
    context: JobContext, snapshot: Snapshot, predicate: Predicate, selection: Selection, topics: Sequence[Row]
) -> EraseResult:
    """Count the selected rows, and tell the user about side effects and about data that stays outside the store."""
    records = selection.log.rows
    elsewhere = tuple(out_of_reach(snapshot, records)) if topics else ()
    if (pending := selection.pending_requests) is not None and pending.count:
        elsewhere += (
            f"the unique keys in {_describe(pending, _first_offsets(pending), 'cancellation')}, which can still stop a "
            "later message. To erase such a record and end its effect, select it by its physical_offset",
        )
    for place in elsewhere:
        context.info(f"clean separately, because erase does not change it: {place}")
    skipped = tuple(unsearched(snapshot, predicate))
    for place in skipped:
        context.warn(f"not searched: {place}")
    cut_rows, rejected = (
        0 if rows is None else rows.count() for rows in (selection.cut_rows, selection.rejected)
    )
    shared, unsplit = _first_offsets(selection.shared.remainders), _first_offsets(selection.shared.unsplit)
    if selection.shared.remainders is not None:
        context.warn(
            f"other people's rows are in {_describe(selection.shared.remainders, shared)}. Materialized tables keep "
            "those rows, and every other reader loses the whole message"
        )
    by_topic = {each.topic: each.records for each in topics}
    return EraseResult(
        selection.matched,
        selection.log.count,
        by_topic,
        cut_rows,
        rejected,
        selection.count_expired(),
        out_of_reach=(*skipped, *elsewhere),
        shared=shared,
        unsplit=unsplit,
    )


def _first_offsets(messages: RowSet | None) -> tuple[int, ...]:
    if messages is None:
        return ()
    first = messages.rows.select("physical_offset").orderBy("physical_offset").limit(MAX_SHARED_OFFSETS)
    return tuple(row[0] for row in first.collect())


def _describe(messages: RowSet, offsets: Sequence[int], noun: str = "message") -> str:
    more = ", and more" if messages.count > MAX_NAMED else ""
    return (
        f"{plural(messages.count, noun)} (physical_offset {', '.join(map(str, offsets[:MAX_NAMED]))}{more})"
    )
