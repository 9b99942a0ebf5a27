"""Carry recorded erasures through their states. Every step is idempotent, so any job can resume after any other.

1. `recorded`: redact the log, and record the copies that concurrent jobs appended meanwhile, until there are none. Then
   clean the other tables, and the materialized ones.
2. `redacted`: once `purge_ms` has passed, repeat step 1, which catches anything written late, and delete the old files.
3. `complete`: no file of this store holds the data, and on a master, no file of a slave or former replica does.
"""

import shlex
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.maintenance.erase import journal
from commitlake.pipelines.maintenance.erase.erased_rows import ErasedRows
from commitlake.pipelines.maintenance.erase.journal import (
    COMPLETE,
    GRACE_MS,
    RECORDED,
    REDACTED,
    Erasure,
    read_erasures,
)
from commitlake.pipelines.maintenance.erase.lineage import described, with_copies
from commitlake.pipelines.maintenance.erase.materialized import delete_from_targets, purge_targets
from commitlake.pipelines.maintenance.erase.purge import (
    IN_USE_MS,
    WITH_REVEALING_STATISTICS,
    delete_old_commits,
    delete_old_files,
    delete_quarantined,
    delete_staged,
    expect_intact_log,
    in_use_warning,
    unreadable_warning,
)
from commitlake.pipelines.maintenance.erase.records import is_bookkeeping
from commitlake.pipelines.maintenance.erase.rewrite import Rewritten, apply_scrub
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.selection import has_cut_rows
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.former_replicas import other_directories, read_former_replicas
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.progress import followed_by
from commitlake.pipelines.storage.store.replicas import read_slaves
from commitlake.pipelines.storage.store.role import follows, is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CUT_ROWS, DERIVED

LATE_COPIES_REASON = "copies of erased messages"


@dataclass
class ErasureProgress:
    """The outcome of one call of `advance_erasures`.

    Attributes:
        applied: Erasures that were interrupted or new to this store, and are now redacted.
        completed: Erasures that became complete.
        late_copies: Records that were appended or truncated during an erasure, and erased with it.
        obstacles: Why erasures whose time has come are not complete yet.
        still_readable: Those of the obstacles that leave rows in a materialized table.
    """

    applied: int = 0
    completed: int = 0
    late_copies: int = 0
    rewritten: Rewritten = field(default_factory=Rewritten)
    obstacles: list[str] = field(default_factory=list)
    still_readable: list[str] = field(default_factory=list)


def advance_erasures(
    store: StoreTables,
    now_ms: int,
    *,
    purges_slaves: bool = False,
    at_once: bool = False,
    advance: Callable[[int], None] = lambda _: None,
) -> ErasureProgress:
    """Apply the store's unapplied erasures, and complete those whose time has come. Reads only metadata if it has none.

    Args:
        purges_slaves: Also do this in each registered slave, instead of waiting for its next `replicate`.
        at_once: Also delete files that running jobs may still read.
        advance: Called with 1 for each table that has been redacted or purged.
    """
    progress = ErasureProgress()
    due = [each for each in read_erasures(store.snapshot()) if each.is_due(now_ms)]
    if not due:
        progress.still_readable += delete_from_targets(store)
        progress.obstacles += progress.still_readable
        return progress
    progress.applied = sum(each.state == RECORDED for each in due)
    erased = _redact_log(store, due, now_ms, progress)
    advance(1)
    _clean_other_tables(store, erased, progress, advance)
    ripe = [each for each in erased.erasures if each.purge_ms <= now_ms]
    purged = erased if len(ripe) == len(erased.erasures) else ErasedRows(store, ripe) if ripe else None
    commit(store, journal.plan_label_truncated)
    progress.still_readable += delete_from_targets(store, erased.erasures)
    progress.obstacles += progress.still_readable
    commit(store, lambda at: journal.plan_state(at, erased.erasures, [RECORDED], REDACTED, now_ms))
    if purged is None:
        return progress
    in_use_from_ms = None if at_once else in_use_from(ripe, now_ms)
    progress.obstacles += [
        each for each in purge_targets(store, purged, in_use_from_ms) if each not in progress.obstacles
    ]
    progress.obstacles += _purge(store, purged, in_use_from_ms, advance)
    if not is_slave(store.snapshot()):
        progress.obstacles += _wait_for_slaves(store, ripe, now_ms, purges_slaves)
    if not progress.obstacles:
        commit(store, lambda at: journal.plan_state(at, ripe, [REDACTED], COMPLETE, now_ms))
        progress.completed = len(ripe)
    return progress


def in_use_from(ripe: Sequence[Erasure], now_ms: int) -> int | None:
    """Return the system time after which replaced files must stay for running jobs, or None unless all were deferred.

    >>> waited = Erasure("id", REDACTED, "request 7", 0, 5, purge_ms=GRACE_MS, log_end_offset=0)
    >>> in_use_from([waited], GRACE_MS) == GRACE_MS - IN_USE_MS + 5
    True
    >>> in_use_from([Erasure("id", REDACTED, "request 7", 0, 5, purge_ms=9, log_end_offset=0)], 9)
    """
    requests = [each for each in ripe if each.reason != LATE_COPIES_REASON]
    if any(each.purge_ms < each.requested_ms + GRACE_MS for each in requests):
        return None
    # The two clocks differ only with --now.
    return now_ms - IN_USE_MS + max(each.system_ms - each.requested_ms for each in requests or ripe)


def copy_erasures(store: StoreTables, source: StoreTables) -> bool:
    """Record in `store` the erasures that another replica has applied or purged, and return whether any was news."""
    theirs = {each.erasure_id: each for each in read_erasures(source.snapshot()) if each.state != RECORDED}
    if not theirs:
        return False
    is_new = commit(store, lambda at: journal.plan_copy(at, source.snapshot())).wrote
    purge_ms = {name: each.purge_ms for name, each in theirs.items()}
    return commit(store, partial(journal.plan_purge_by, purge_ms=purge_ms)).wrote or is_new


def _redact_log(
    store: StoreTables, due: Sequence[Erasure], now_ms: int, progress: ErasureProgress
) -> ErasedRows:
    """Redact the listed records. After that commit no job can copy them, but one may have done so before."""
    expect_intact_log(store.spark, store.path(COMMITLOG))
    while True:
        erased = ErasedRows(store, due)
        progress.rewritten += apply_scrub(store, erased.log_scrub())
        snapshot = store.snapshot()
        late = {name: rows for name, rows in _unlisted_copies(snapshot, erased) if rows.count}
        if not late:
            return erased
        purge_ms, log_end = min(each.purge_ms for each in due), read_log_offsets(snapshot).next_offset
        erasure = Erasure.new(uuid.uuid4().hex, LATE_COPIES_REASON, now_ms, purge_ms, log_end)
        found = {name: rows.rows for name, rows in late.items()}
        commit(store, partial(journal.plan_record, erasure=erasure, found=found))
        progress.late_copies += sum(rows.count for rows in late.values())
        due = [*due, erasure]


def _unlisted_copies(snapshot: Snapshot, erased: ErasedRows) -> Iterator[tuple[str, RowSet]]:
    """Find the copies and traces of erased messages that the search missed, with the name of their table."""
    searched_to = min(each.log_end_offset for each in erased.erasures)
    epochs = sorted(read_epochs(snapshot))
    if len(epochs) > 1:  # the search may have run on an earlier master, whose log differed from here on
        searched_to = min(searched_to, epochs[-1].start_offset)

    def unlisted(rows: DataFrame) -> RowSet:
        return RowSet.of(erased.listed.without(rows.where(~F.col("is_erased"))))

    # A slave receives its master's findings.
    if searched_to < read_log_offsets(snapshot).next_offset and not is_slave(snapshot):
        later = snapshot.read(COMMITLOG).where(F.col("physical_offset") >= searched_to)
        links = erased.listed.rows.select(F.explode("links").alias("link"))
        yield COMMITLOG.name, unlisted(with_copies(later, RowSet.of(described(erased.in_log())), links).rows)
    if has_cut_rows(snapshot):
        origins = erased.in_log().select(
            F.coalesce("origin_offset", "physical_offset").alias("origin"),
            F.col("append_seq").alias("appended"),
        )
        # An offset names the same message on both sides only if that message was in the log at the truncation.
        is_copy = (F.col("origin_offset") == F.col("origin")) & (F.col("appended") < F.col("cut_seq"))
        truncated = snapshot.read(CUT_ROWS).where(has_content() & ~is_bookkeeping())
        yield CUT_ROWS.name, unlisted(described(truncated.join(origins, is_copy, "left_semi")))


def _clean_other_tables(
    store: StoreTables, erased: ErasedRows, progress: ErasureProgress, advance: Callable[[int], None]
) -> None:
    snapshot = store.snapshot()
    if any(followed_by(snapshot, table).is_invalidated for table in DERIVED):
        commit(store, plan_dispatch)  # until they are rebuilt, they hold the keys of truncated records
    scrubs = erased.other_scrubs()
    # The predicate saw the messages that have expired since the first pass.
    if any(each.state == RECORDED for each in erased.erasures):
        scrubs = [*map(erased.with_expired, scrubs), *erased.expired_failures()]
    for scrub in scrubs:
        expect_intact_log(store.spark, store.path(scrub.table))
        progress.rewritten += apply_scrub(store, scrub)
        advance(1)


def _purge(
    store: StoreTables, erased: ErasedRows, in_use_from_ms: int | None, advance: Callable[[int], None]
) -> Iterator[str]:
    """Delete the store's files that hold the data, and describe those that cannot be deleted yet."""
    scrubs = [scrub for scrub in erased.old_file_scrubs() if store.has_table(scrub.table)]
    for scrub in scrubs:
        table = scrub.table
        purged = delete_old_files(store.spark, store.uri, store.path(table), scrub.hits, in_use_from_ms)
        if purged.unreadable:
            yield unreadable_warning(table.name, purged.unreadable)
        if purged.in_use or (
            table in WITH_REVEALING_STATISTICS and not delete_old_commits(store, table, in_use_from_ms)
        ):
            yield in_use_warning(table.name)
        advance(1)
    delete_quarantined(store, [scrub.table.name for scrub in scrubs])
    yield from delete_staged(store, erased.system_ms)


def not_rejoined(uris: Sequence[str], master_uri: str) -> str:
    """Explain that replicas from before a failover have to replicate from the new master, or be forgotten."""
    return (
        f"the former replicas at {', '.join(uris)} have not replicated from this store since the failover. For each, run "
        f"`commitlake replicate --store URI --master {shlex.quote(master_uri)}` or, if it is lost or deleted, "
        "`commitlake maintain --forget-replica URI`"
    )


def _wait_for_slaves(store: StoreTables, ripe: Sequence[Erasure], now_ms: int, purges: bool) -> Iterator[str]:
    """Describe the slaves and former replicas in which the erasures are not complete."""
    snapshot = store.snapshot()
    slaves = read_slaves(snapshot).values()
    if missing := other_directories(
        read_former_replicas(snapshot), [store.uri, *(each.uri for each in slaves)]
    ):
        yield not_rejoined(missing, store.uri)
    for replica in slaves:
        named = f"slave {replica.replica_id} at {replica.uri}"
        forget = (
            "If it is decommissioned, delete it and run "
            f"`commitlake maintain --forget-replica {shlex.quote(replica.replica_id)}`"
        )
        try:
            slave = StoreTables.open(store.spark, replica.uri)
            if purges and follows(slave.snapshot(), store.uri):
                copy_erasures(slave, store)
                yield from advance_erasures(slave, now_ms, at_once=True).obstacles
            complete = {each.erasure_id for each in read_erasures(slave.snapshot()) if each.state == COMPLETE}
        except Exception as failure:
            yield f"{named} could not be checked ({describe_failure(failure)}). {forget}"
            continue
        if any(each.erasure_id not in complete for each in ripe):
            yield f"{named} has not completed it. Run `commitlake replicate` for it. {forget}"
