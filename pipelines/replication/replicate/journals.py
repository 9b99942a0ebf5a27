"""Replicate the tables that annotate the log: `ingestions`, `failures` and `skips`. They can be too large for the driver.

They also grow with the store's age. A slave's table therefore records the version of the master's that it equals, and a run
copies only the files that were appended since. After any other change on either side, it compares all rows.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.store.direct_reads import read_in_scans
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter, between, one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG, CONSUMER_OFFSETS, PUBLISH_POSITIONS, SKIPS, Table
from commitlake.schemas.ingestions import INGESTIONS

# Delta application ids: the master's version of the table, and a hash that shows whether that record still holds.
COPIED_VERSION, COPIED_CHECK = "replicate.version", "replicate.check"
# Each commit is a request. A slave that is further behind compares all rows instead.
MAX_FOLLOWED_COMMITS = 500


def ingestion_writes(snapshot: Snapshot, master: Master) -> tuple[Write, ...]:
    """Return the writes that copy the master's current ingestion journal, and its archive and publish positions.

    Plan it after reading the master's log, and commit it before the copied records. A journal that is ahead of the log
    is harmless, but one that is behind would ingest files again after a failover.
    """
    tables = (INGESTIONS, ARCHIVE_POSITIONS, PUBLISH_POSITIONS)
    return tuple(write for table in tables for write in _synchronize(snapshot, master, table, EVERY_ROW))


def plan_outcomes(snapshot: Snapshot, master: Master, table: Table) -> Plan:
    """Plan copying the rows of `failures` or `skips` for the messages that the slave has replicated.

    Rows of later messages are left out, because a failover could give their offsets to different messages.
    """
    wanted = between("source_offset", None, read_unverified_log_offsets(snapshot).next_offset - 1)
    writes = _synchronize(snapshot, master, table, wanted, partial(_own_outcomes, snapshot, master, table))
    return Plan(writes, follows_master=master.uri)


def _own_outcomes(snapshot: Snapshot, master: Master, table: Table) -> Iterator[DataFrame]:
    """Yield the skips that only the master has expired, and the rows of queues that a consumer reads only on the slave."""
    start, masters_start = read_unverified_log_offsets(snapshot).min_offset, master.log_offsets.min_offset
    # Unlike an old error, a skip cannot quote a message that the master has erased.
    if table is SKIPS and start < masters_start:
        yield snapshot.read(table, between("source_offset", start, masters_start - 1))
        start = masters_start
    reader = [column for column in ("group", "client_id") if column in table.names]
    own, masters = (
        {
            (" ".join(row[column] for column in reader), row.topic, row.queue_id)
            for row in each.rows(CONSUMER_OFFSETS)
        }
        for each in (snapshot, master.snapshot)
    )
    if not (local := own - masters):
        return
    rows, name = snapshot.read(table, between("source_offset", start)), F.concat_ws(" ", *reader)
    known = {cursor[0] for cursor in masters}
    yield rows.where(name.isin(*{cursor[0] for cursor in local} - known))
    if mixed := [cursor for cursor in local if cursor[0] in known]:  # only the log has a row's queue
        cursors = frame_of(snapshot.store.spark, mixed, "reader string, topic string, queue_id int")
        log = snapshot.read(COMMITLOG, one_of("topic", (cursor[1] for cursor in mixed)))
        read = log.join(F.broadcast(cursors), ["topic", "queue_id"]).select("physical_offset", "reader")
        is_read = (F.col("source_offset") == F.col("physical_offset")) & (name == F.col("reader"))
        yield rows.join(read.hint("merge"), is_read, "left_semi")


def _synchronize(
    snapshot: Snapshot,
    master: Master,
    table: Table,
    wanted: RowFilter,
    kept: Callable[[], Iterable[DataFrame]] = tuple,
) -> tuple[Write, ...]:
    """Return the write, if any, that makes the slave's table equal to the wanted rows of the master's.

    Args:
        kept: Returns the slave's rows that stay if the master has no row with their key.
    """
    # Pin the slave before reading the master afresh, so that a slow run cannot overwrite a concurrent run's newer rows.
    is_empty = snapshot.is_empty(table)
    source = master.store.snapshot()
    if is_empty and source.is_empty(table):
        return ()
    if (appended := _appended_files(snapshot, source, table, wanted)) is not None:
        files, version = appended
        if not files:
            return ()
        if (rows := _read(source, table, files)) is not None:
            return (_with_source_version(snapshot.append(table, rows), source, version),)
    return _compared(snapshot, source, table, wanted, kept())


def _compared(
    snapshot: Snapshot, source: Snapshot, table: Table, wanted: RowFilter, kept: Iterable[DataFrame]
) -> tuple[Write, ...]:
    own, theirs, is_wanted = snapshot.read(table), source.read(table), wanted.condition().eqNullSafe(True)
    keys = theirs.select(*table.key).hint("merge")
    for part in kept:
        theirs = theirs.unionByName(part.join(keys, list(table.key), "left_anti"))
    sides = theirs.withColumn("side", is_wanted.cast("int")).unionByName(own.withColumn("side", F.lit(-1)))
    balance = sides.groupBy(*table.names).agg(
        F.sum("side").alias("balance"), F.bool_or(F.col("side") == 0).alias("is_left_out")
    )
    missing, surplus, left_out = balance.agg(
        F.count_if(F.col("balance") > 0), F.count_if(F.col("balance") < 0), F.count_if("is_left_out")
    ).collect()[0]
    rows = theirs.where(is_wanted)
    # A surplus follows retention on the master, or a failover.
    write = (
        snapshot.replace(table, rows)
        if surplus
        else snapshot.append(table, rows.exceptAll(own) if missing else [])
    )
    if left_out:
        return (write,) if missing or surplus else ()
    return (_with_source_version(write, source, source.version(table)),)


def _appended_files(
    snapshot: Snapshot, source: Snapshot, table: Table, wanted: RowFilter
) -> tuple[list[AddAction], int] | None:
    """Return the files that the master has appended since the tables were equal, and the version that they lead to.

    It stops at a commit with unwanted rows, which is newer than the slave's log. Returns None if other rows may differ.
    """
    copied, newest = snapshot.application_version(table, COPIED_VERSION), source.version(table)
    if copied < 0 or not 0 <= newest - copied <= MAX_FOLLOWED_COMMITS:
        return None
    check = _check(source, table, copied, snapshot.transaction_version(table))
    if check != snapshot.application_version(table, COPIED_CHECK):
        return None
    files: list[AddAction] = []
    for version in range(copied + 1, newest + 1):
        commit = source.store.delta(table).commit(version)
        if commit is None or (commit.changes_rows and any("remove" in action for action in commit.actions)):
            return None
        added = [
            AddAction(action["add"]) for action in commit.actions if "add" in action and commit.changes_rows
        ]
        if any("numRecords" not in file.stats for file in added):
            return None
        added = [file for file in added if file.stats["numRecords"]]
        if not all(map(wanted.must_match, added)):
            return files, version - 1
        files += added
    return files, newest


def _read(source: Snapshot, table: Table, files: Sequence[AddAction]) -> DataFrame | None:
    """Read files that a compaction may have replaced since. None if one has been deleted."""
    rows = read_in_scans(source.store.spark, source.store.path(table), table, files, None)
    return None if source.listed_files(table) is None else rows


def _with_source_version(write: Write, source: Snapshot, version: int) -> Write:
    check = _check(source, write.table, version, write.transaction_version)
    return write if check is None else replace(write, versions={COPIED_VERSION: version, COPIED_CHECK: check})


def _check(source: Snapshot, table: Table, version: int, own_version: int | None) -> int | None:
    """Hash a commit of the master's table and the slave's transaction version. None if the commit has no id."""
    if not (commit_id := source.commit_id(table, version)):
        return None
    return int.from_bytes(hashlib.sha256(f"{commit_id} {own_version}".encode()).digest()[:8]) >> 1
