"""Find the originals of messages that came back through a broker, so that they keep their place in an upsert target.

An archived row has new offsets, and the ids in its properties refer to the broker's log. Its original is therefore the
first message of the topic with the same unique key and body.
"""

from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION
from commitlake.pipelines.lake.targets.remainders import valid_remainders
from commitlake.pipelines.storage.body_schemas.names import MESSAGE
from commitlake.pipelines.storage.log.archive_positions import read_archive_positions
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.rocketmq.message_ids import message_id_sql
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX, RETRY_PREFIX
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.published import (
    PUBLISHED_BY,
    has_failed_in,
    published_words,
    resend_word,
)
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.upstream import ARCHIVE_WORD, is_archived
from commitlake.pipelines.storage.store.log_id import shared_log_id
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG

# A message that was sent again keeps the place of its original. Redrives record that offset. A broker's retries have it at
# the end of ORIGIN_MESSAGE_ID, which refers to this log if it starts with the same store host as the message's own id.
# For archived messages it never does, and `with_original_versions` finds their place.
_ORIGIN_ID = "message.properties['ORIGIN_MESSAGE_ID']"
VERSION_SQL = f"""least(
    message.physical_offset,
    IF(message.purpose = 'redrive', message.origin_offset, NULL),
    IF({_ORIGIN_ID} RLIKE '^([0-9A-F]{{32}}|[0-9A-F]{{56}})$'
       AND NOT startswith(message.append_id, '{ARCHIVE_WORD} ')
       AND (message.purpose = 'redrive'
            OR left({_ORIGIN_ID}, length({_ORIGIN_ID}) - 16) = left(message.message_id, length(message.message_id) - 16)),
       try_cast(conv(right({_ORIGIN_ID}, 16), 16, 10) AS BIGINT), NULL))"""

# The version of a copy whose original has expired or precedes the archive. It is below every log start offset.
BEFORE_THE_LOG = -1
PLACE, _ROW = "_commitlake_place", "_commitlake_row"
_SAME_MESSAGE = ["unique_key", "body_crc"]


def with_original_versions(snapshot: Snapshot, topic: str, messages: DataFrame, rows: DataFrame) -> DataFrame:
    """Correct `message_version` in the `rows` that derive from `messages`. It searches the log only if these have a copy."""
    if snapshot.is_empty(ARCHIVE_POSITIONS):
        return rows
    of_message = messages.select(f"{MESSAGE}.*")
    properties = F.col("properties")
    is_copy = _is_copy(F.coalesce(properties[PUBLISHED_BY], properties["ORIGIN_MESSAGE_ID"]))
    offset = F.col("physical_offset")
    copied = F.when(is_copy, offset)
    first, last, start, end = of_message.agg(
        F.min(copied), F.max(copied), F.min(offset), F.max(offset)
    ).collect()[0]
    found = []
    if first is not None:
        log = snapshot.read(COMMITLOG, between("physical_offset", None, last))
        found.append(original_places(snapshot, log, topic, first))
    # An erased copy has lost the properties that lead to its original, so its remainder has the place.
    remainders = None if start is None else valid_remainders(snapshot, between("physical_offset", start, end))
    if remainders is not None:
        own = moved(remainders, rows.sparkSession).join(of_message, list(IDENTITY), "left_semi")
        found.append(own.select(offset.alias(OFFSET), F.col(VERSION).alias(PLACE)).dropna())
    if not found:
        return rows
    places = reduce(DataFrame.unionByName, (moved(each, rows.sparkSession) for each in found))
    placed = rows.withColumn(_ROW, F.monotonically_increasing_id()).join(
        places.groupBy(OFFSET).agg(F.min(PLACE).alias(PLACE)), OFFSET, "left"
    )
    # The order of a message's rows decides between its changes to one key.
    placed = placed.sortWithinPartitions(_ROW).withColumn(VERSION, F.coalesce(PLACE, VERSION))
    return placed.select(*map(quoted_name, rows.columns))


def original_places(snapshot: Snapshot, log: DataFrame, topic: str, start: int) -> DataFrame:
    """Return the `message_offset` and the PLACE of each copy in `log` from `start` on that involves an archived row.

    Without an original, a copy that is known to repeat a message of the topic gets BEFORE_THE_LOG. Any other is new to
    the topic, and takes the place of its first copy.
    """
    log_id = shared_log_id(snapshot)
    is_topic_archived = any(queue[0] == topic for queue in read_archive_positions(snapshot))
    own, properties, offset = F.col("topic"), F.col("properties"), F.col("physical_offset")
    is_relevant = (own == topic) | own.startswith(DEAD_LETTER_PREFIX) | own.startswith(RETRY_PREFIX)
    # `publish` gives a message without a unique key its id as one.
    first_id = F.expr(message_id_sql("store_host", "coalesce(origin_offset, physical_offset)"))
    source = F.coalesce(
        property_value(properties, PUBLISHED_BY), property_value(properties, "ORIGIN_MESSAGE_ID")
    )
    is_repeat = F.coalesce(F.array_contains(published_words(), resend_word(log_id)), F.lit(False)) | (
        has_failed_in(F.lit(topic)) & F.lit(is_topic_archived)
    )
    records = log.where(is_relevant & has_content()).select(
        F.coalesce(property_value(properties, "UNIQ_KEY"), first_id).alias("unique_key"),
        "body_crc",
        offset,
        F.coalesce(F.when(F.col("purpose") == "redrive", F.col("origin_offset")), offset).alias("place"),
        (own == topic).alias("is_own"),
        _is_copy(source).alias("is_copy"),
        is_archived().alias("is_archived"),
        (is_archived() & is_repeat).alias("is_repeat"),
    )
    copies = records.where(F.col("is_own") & F.col("is_copy") & (offset >= start))
    is_own, place = F.col("is_own"), F.col("place")
    return (
        records.join(copies.select(*_SAME_MESSAGE, offset.alias(OFFSET)), _SAME_MESSAGE)
        .where(offset <= F.col(OFFSET))
        .groupBy(OFFSET)
        .agg(
            F.coalesce(
                F.min(F.when(is_own & ~F.col("is_copy"), place)),
                F.when(F.bool_or("is_repeat"), F.lit(BEFORE_THE_LOG)),
                F.min(F.when(is_own, place)),
            ).alias(PLACE),
            F.bool_or("is_archived").alias("is_archived"),
        )
        .where("is_archived")
        .select(OFFSET, PLACE)
    )


def _is_copy(source: Column) -> Column:
    """Match redriven rows, and archived ones with a property `source` that shows an earlier send."""
    return F.col("purpose").eqNullSafe("redrive") | (is_archived() & source.isNotNull())
