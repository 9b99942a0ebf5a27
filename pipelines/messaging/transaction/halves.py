"""Look up half (uncommitted transactional) messages and whether they were committed, rolled back or discarded.

Status checks and retention append a half message again, and each new record supersedes the previous one. The records share
an `origin_offset`, and the newest one represents the transaction.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.claims import SETTLE, Span, claims_taken
from commitlake.pipelines.storage.log.park import parked_rows
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.imported import MARKED_OFFSETS_SQL, ImportWatermark, is_imported
from commitlake.pipelines.storage.rocketmq.names import OP_TOPIC
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# Purposes of the rows that settle a half message record.
COMMIT, ROLLBACK, CHECK, ROLL, DISCARD = "commit", "rollback", "check", "roll", "discard"
# Follows the run id in the `append_id` of the commits and rollbacks that a check has decided.
CHECK_APPEND_SUFFIX = ":check"


def halves(snapshot: Snapshot, condition: Column) -> DataFrame:
    """Return the records in the transaction system topic that match `condition`, including those not yet indexed."""
    return parked_rows(snapshot, (F.col("kind") == "half") & condition)


def settling_claims(snapshot: Snapshot, spans: Sequence[Span] | None = None) -> DataFrame:
    """Return the scheduled and transactional log records that are no longer pending, optionally only in `spans`.

    `purpose` is the action that resolved the record, such as a commit. `source_offset` is the record's physical offset,
    and `origin_offset` is that of the message's first record.
    """
    settling = claims_taken(snapshot, spans).where(F.col("claim") == SETTLE)
    return settling.select("source_offset", "origin_offset", "purpose")


def settled_before_import(snapshot: Snapshot, rows: DataFrame) -> DataFrame:
    """Find the transactions that a RocketMQ broker committed or rolled back before its files were imported.

    Returns one (`source_offset`, `settled_as`) row per message.

    A transaction has ended if the broker's check offset has passed it, or a committed message or end marker refers to it
    (docs/rocketmq/delay-retry-transaction.md 5.5). Every outcome other than a commit is reported as a rollback.

    Args:
        rows: Half messages with `source_offset`, `queue_offset` and `append_id`.
    """
    # Several requests may refer to the same half message.
    imported = rows.where(is_imported()).select("source_offset", "queue_offset").distinct()
    log = snapshot.read(COMMITLOG).where(is_imported())
    committed = (
        log.where(F.col("sys_flag").bitwiseAND(TRANSACTION_BITS) == COMMITTED)
        .select(
            F.col("prepared_transaction_offset").alias("source_offset"), F.lit(True).alias("is_committed")
        )
        .distinct()
    )
    marks = log.where(F.col("topic") == OP_TOPIC).selectExpr(f"explode({MARKED_OFFSETS_SQL}) AS queue_offset")
    marked = marks.dropna().distinct().withColumn("is_marked", F.lit(True))
    floor = ImportWatermark.HALF.read(snapshot)
    found = imported.join(committed, "source_offset", "left").join(marked, "queue_offset", "left")
    is_settled = F.col("is_committed") | F.col("is_marked") | (F.col("queue_offset") < floor)
    settled_as = F.when(F.col("is_committed"), COMMIT).otherwise(ROLLBACK)
    return found.where(is_settled).select("source_offset", settled_as.alias("settled_as"))
