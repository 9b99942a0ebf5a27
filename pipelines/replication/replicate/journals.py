"""Replicate the tables that annotate the log: `ingestions` and `failures`. Both can be too large for the driver."""

from collections.abc import Callable

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ARCHIVE_POSITIONS, PUBLISH_POSITIONS, Table
from commitlake.schemas.failures import FAILURES
from commitlake.schemas.ingestions import INGESTIONS


def ingestion_writes(snapshot: Snapshot, master: Master) -> tuple[Write, ...]:
    """Return the writes that copy the master's current ingestion journal, and its archive and publish positions.

    Plan it after reading the master's log, and commit it before the copied records. A journal that is ahead of the log
    is harmless, but one that is behind would ingest files again after a failover.
    """
    tables = (INGESTIONS, ARCHIVE_POSITIONS, PUBLISH_POSITIONS)
    return tuple(
        write for table in tables for write in _synchronize(snapshot, master, table, lambda rows: rows)
    )


def plan_failures(snapshot: Snapshot, master: Master) -> Plan:
    """Plan copying the recorded consumer errors (`failures`) for the messages that the slave has replicated.

    Errors of later messages are left out, because a failover could give their offsets to different messages.
    """
    log_end = read_unverified_log_offsets(snapshot).next_offset
    writes = _synchronize(
        snapshot, master, FAILURES, lambda rows: rows.where(F.col("source_offset") < log_end)
    )
    return Plan(writes, follows_master=master.uri)


def _synchronize(
    snapshot: Snapshot, master: Master, table: Table, select: Callable[[DataFrame], DataFrame]
) -> tuple[Write, ...]:
    """Return the write, if any, that makes the slave's table equal to the selected rows of the master's."""
    # Pin the slave before reading the master afresh, so that a slow run cannot overwrite a concurrent run's newer rows.
    is_empty = snapshot.is_empty(table)
    source = master.store.snapshot()
    if is_empty and source.is_empty(table):
        return ()
    own, wanted = snapshot.read(table), select(source.read(table))
    sides = wanted.withColumn("side", F.lit(1)).unionByName(own.withColumn("side", F.lit(-1)))
    balance = sides.groupBy(*table.names).agg(F.sum("side").alias("balance"))
    missing, surplus = balance.agg(
        F.count_if(F.col("balance") > 0), F.count_if(F.col("balance") < 0)
    ).collect()[0]
    if surplus:  # after retention on the master, or a failover
        return (snapshot.replace(table, wanted),)
    return (snapshot.append(table, wanted.exceptAll(own)),) if missing else ()
