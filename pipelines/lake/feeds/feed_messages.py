"""Read a feed's messages from the log. Unlike the view `messages`, this does not build a map of each one's properties."""

from collections.abc import Sequence
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.jvm import per_application
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION
from commitlake.pipelines.lake.targets.originals import VERSION_SQL, with_original_versions
from commitlake.pipelines.lake.targets.remainders import valid_remainders
from commitlake.pipelines.storage.body_schemas.names import MESSAGE
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.append_ids import INBOX_PREFIX
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.rocketmq.imported import IS_IMPORTED_SQL
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.rocketmq.published import PUBLISHED_BY
from commitlake.pipelines.storage.rocketmq.redaction import has_content, is_erased
from commitlake.pipelines.storage.rocketmq.upstream import upstream_queue
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.messages import BODY_TEXT_SQL, MESSAGES
from commitlake.pipelines.storage.views.read import ViewReader, as_messages
from commitlake.schemas import COMMITLOG

# A value that contains one of these names also matches. That only costs a search for originals.
_MAY_BE_COPY = f"""purpose <=> 'redrive'
    OR coalesce(contains(properties, '{PUBLISHED_BY}') OR contains(properties, 'ORIGIN_MESSAGE_ID'), false)"""


def read_messages(snapshot: Snapshot, condition: str, start: int, end: int) -> DataFrame:
    """Return log rows of a range with their `body_text`. The remainders of erased messages take their places."""
    within = between("physical_offset", start, end - 1)
    log = snapshot.read(COMMITLOG, within).where(F.expr(condition) & has_queue_entry())
    rows = log.where(has_content())
    if (remainders := valid_remainders(snapshot, within)) is not None:
        kept = remainders.join(log.where(is_erased()).select(*IDENTITY), list(IDENTITY), "left_semi")
        rows = rows.unionByName(
            kept.where(F.col("body").isNotNull() & has_content()).select(*COMMITLOG.names)
        )
    frames = {COMMITLOG.name: log, MESSAGES.name: rows.selectExpr("*", f"{BODY_TEXT_SQL} AS body_text")}
    return ViewReader(snapshot, frames).with_payload(MESSAGES.name)


def as_texts(messages: DataFrame) -> DataFrame:
    """Convert the result of `read_messages` to the input of `FormatReader.parse`."""
    return messages.select(*_text_columns())


@per_application
def _text_columns() -> list[Column]:
    return [
        F.col("physical_offset").alias("offset"),
        F.col("topic"),
        F.col("body_text").alias("text"),
        stored_property("KEYS").alias("keys"),
        F.expr(_MAY_BE_COPY).alias("may_be_copy"),
        source_queue().alias("queue"),
    ]


def source_queue() -> Column:
    """Name the queue that the sender chose. Messages that were put have the order of their input, whichever queue they got.

    A message from the gateway has its sender's address. Canal sends to its queues in parallel, as to a broker's.
    """
    is_received = f"startswith(append_id, '{INBOX_PREFIX}') AND born_host != store_host"
    chosen = F.expr(f"IF({IS_IMPORTED_SQL} OR {is_received}, string(queue_id), '')")
    return F.coalesce(upstream_queue(), chosen)


def without_copies(snapshot: Snapshot, messages: DataFrame, topics: Sequence[str]) -> DataFrame:
    """Leave out the messages that were sent again. Their originals have been applied, or are older than the feed."""
    decoded, frames = as_messages(messages.select(*COMMITLOG.names)), []
    for topic in topics:
        wrapped = decoded.where(F.col("topic") == topic).select(F.struct("*").alias(MESSAGE))
        versions = wrapped.selectExpr(f"{MESSAGE}.physical_offset AS {OFFSET}", f"{VERSION_SQL} AS {VERSION}")
        frames.append(with_original_versions(snapshot, topic, wrapped, versions))
    copies = reduce(DataFrame.union, frames).where(F.col(VERSION) < F.col(OFFSET))
    return messages.join(
        copies.select(F.col(OFFSET).alias("physical_offset")), "physical_offset", "left_anti"
    )
