"""Restore or recompute `queue_bounds` after its files were lost or damaged, so that no offset is assigned twice."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.recovery.damaged import DamagedTable, last_intact_version
from commitlake.pipelines.maintenance.recovery.discard import LostFiles
from commitlake.pipelines.maintenance.validate.caches import plan_bounds
from commitlake.pipelines.reading.query.fronts import offsets_with_fronts
from commitlake.pipelines.storage.provisioning.create import recreate_tables
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.epochs import LOG_BEGINS
from commitlake.pipelines.storage.store.holes import holes_of_log, lost_ends
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG, QUEUE_BOUNDS
from commitlake.schemas.queue_bounds import LOG_BOUNDS_QUEUE, LOG_TOPIC


def repair_bounds(context: JobContext, damaged: DamagedTable, offsets_are_whole: bool) -> None:
    """Repair the damaged table of queue start and end offsets, by reverting it or else recomputing it from the log.

    An earlier version suffices, because readers add the appends made since.

    Args:
        offsets_are_whole: Whether `consumer_offsets` and `key_positions` are readable.
    """
    store = context.store
    before = last_intact_version(store, damaged)
    if before is not None:
        rows = before.read(store.spark).select(*QUEUE_BOUNDS.names)
    elif offsets_are_whole:
        rows = _bounds_from_consumer_offsets(store.snapshot(), store.snapshot().read(COMMITLOG))
    else:
        rows = frame_of(store.spark, [], QUEUE_BOUNDS.columns)
    _expect_no_expiry_since(store.snapshot(), rows)
    recreate_tables(store, [QUEUE_BOUNDS])  # in case the table was deleted
    context.commit(
        lambda snapshot: Plan((snapshot.replace(QUEUE_BOUNDS, _with_lost_ends(snapshot, rows).coalesce(1)),))
    )
    if before is None:
        context.commit(lambda snapshot: plan_bounds(snapshot, store.settings))
        context.info("queue_bounds: recomputed from the log")
    else:
        context.info("queue_bounds: restored from an earlier version; later appends are read from the log")


def begin_bounds(context: JobContext, lost: LostFiles) -> None:
    """Start rebuilding `queue_bounds`, the table of queue offsets, when the commit log is damaged too.

    This step restores the queues without readable records. The others are added when the damaged log files are discarded.
    """
    _expect_not_after(lost.log_offsets.min_offset, LOG_BEGINS)
    rows = _bounds_from_consumer_offsets(lost.snapshot, lost.left)
    recreate_tables(context.store, [QUEUE_BOUNDS])
    context.commit(
        lambda snapshot: Plan((snapshot.replace(QUEUE_BOUNDS, _with_lost_ends(snapshot, rows).coalesce(1)),))
    )
    context.info("queue_bounds: recomputed from the log and the metadata of its lost records")


def _bounds_from_consumer_offsets(snapshot: Snapshot, log: DataFrame) -> DataFrame:
    """Recover the end offsets of empty queues from consumer offsets, so that consumed offsets are not assigned again.

    Args:
        log: The readable rows of the commit log.
    """
    read = offsets_with_fronts(snapshot).where(F.col("front") > 0)
    read_to = read.groupBy("topic", "queue_id").agg(F.max("front").alias("end"))
    of_log = log.select("topic", "queue_id").distinct()
    return read_to.join(of_log, ["topic", "queue_id"], "left_anti").select(
        "topic",
        "queue_id",
        F.col("end").alias("min_offset"),
        F.col("end").alias("next_offset"),
        F.lit(-1).cast("long").alias("append_seq"),
    )


def _with_lost_ends(snapshot: Snapshot, bounds: DataFrame) -> DataFrame:
    """Raise the log and queue end offsets past all lost records, so that their offsets are not assigned again."""
    if not holes_of_log(snapshot):
        return bounds
    latest = bounds.agg(F.max("append_seq").alias("as_of"))
    both = bounds.join(lost_ends(snapshot), ["topic", "queue_id"], "full").crossJoin(latest)
    return both.select(
        "topic",
        "queue_id",
        F.coalesce("min_offset", "lost_end").alias("min_offset"),
        F.greatest("next_offset", "lost_end").alias("next_offset"),
        F.coalesce("as_of", F.lit(-1)).alias("append_seq"),
    )


def _expect_no_expiry_since(snapshot: Snapshot, bounds: DataFrame) -> None:
    """Raise StoreError if an earlier version of the queue offsets is too old to restore.

    If retention has deleted messages written after that version, their offsets would be assigned again.
    """
    ends = bounds.where((F.col("topic") == LOG_TOPIC) & (F.col("queue_id") == LOG_BOUNDS_QUEUE)).first()
    first = snapshot.read(COMMITLOG).agg(F.min("physical_offset")).collect()[0][0]
    # This includes an imported log that starts after byte 0, whose earlier messages expired on the broker.
    begins = LOG_BEGINS if ends is None else ends.next_offset
    _expect_not_after(first or 0, begins)


def _expect_not_after(first: int, begins: int) -> None:
    """Raise StoreError if queue offsets cannot be rebuilt because the log from byte `begins` to `first` has expired."""
    if first > begins:
        raise StoreError(
            "queue_bounds cannot be rebuilt: messages newer than its last intact version have expired, so their queues' "
            "end offsets are unknown. Restore the table from a backup.",
            code="BACKUP_REQUIRED",
        )
