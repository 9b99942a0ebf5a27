"""Stream one topic with Delta's streaming source over the commit log.

Delta reads a snapshot, then the files of each later append. It ignores compaction, so row order within files does not
matter. It also keeps reading deleted files until VACUUM removes them, so every micro-batch checks its messages against the
current start offsets and the recorded truncations and erasures.
"""

import logging

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.filter.sql92 import sql92_condition
from commitlake.pipelines.reading.filter.stored_tags import compare_tags
from commitlake.pipelines.reading.filter.tags import TagFilter
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.dispatch.entries import has_queue_entry
from commitlake.pipelines.storage.log.redactions import expiring_topic_hours, without_erased
from commitlake.pipelines.storage.rocketmq.redaction import is_erased
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.connect import is_connect
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.bodies import with_decompressed_text
from commitlake.pipelines.storage.views.read import as_messages
from commitlake.schemas import COMMITLOG, CUTS, ERASURES, QUEUE_BOUNDS
from commitlake.schemas.queue_bounds import LOG_BOUNDS_QUEUE, LOG_TOPIC

log = logging.getLogger(__name__)

_LOSSY_SETTINGS = ("spark.sql.files.ignoreMissingFiles", "spark.sql.files.ignoreCorruptFiles")


def stream_topic(
    store: StoreTables,
    topic: str,
    *,
    filter: str | None = None,
    filter_type: str | None = None,
    from_offset: int | None = None,
    max_files_per_trigger: int | None = None,
) -> DataFrame:
    """Build a streaming DataFrame of a topic's messages. `commitlake.Store.stream` documents the arguments."""
    _expect_integer("from_offset", from_offset, 0, 2**63 - 1)
    _expect_integer("max_files_per_trigger", max_files_per_trigger, 1, INT_MAX)
    _expect_streamable(store)
    matches = _filter_condition(filter, filter_type or "TAG")
    snapshot = StoreTables.open(store.spark, store.uri).snapshot()
    expect_topic(snapshot, topic)
    # The query's checkpoint would move past the messages that were meant.
    if not filter_type and (mistake := compare_tags(snapshot, topic, TagFilter.parse(filter)).mistake):
        raise BadInput(
            f'The filter selects {mistake}. Correct the filter. If it is meant as written, pass filter_type="TAG".',
            code="TAG_NOT_FOUND",
        )
    # Not an error, because a restarted query passes the same offset long after it has read those messages.
    if from_offset is not None and from_offset < (
        log_start := read_unverified_log_offsets(snapshot).min_offset
    ):
        log.warning(
            "from_offset %d has expired; a stream with a new checkpoint starts at %d", from_offset, log_start
        )
    appended = (
        store.spark.readStream.format("delta")
        # Retention, truncation and erasure commits contain no new messages, although they may rewrite old ones.
        .option("skipChangeCommits", True)
        # Delta's default of 1,000 files would split a backlog into micro-batches that are not in log order.
        .option("maxFilesPerTrigger", max_files_per_trigger or INT_MAX)
        .load(store.path(COMMITLOG))
        .where(
            (F.col("topic") == topic) & has_queue_entry() & (F.col("physical_offset") >= (from_offset or 0))
        )
    )
    messages = _fail_on_deleted(
        as_messages(_without_erased(appended, store, topic)).where(matches), store, topic
    )
    return with_decompressed_text(messages, snapshot.store.settings["maxUnpackedBytes"])


def _without_erased(appended: DataFrame, store: StoreTables, topic: str) -> DataFrame:
    """Drop the messages that were erased after their append, whose original files the stream still reads."""
    # The static side must exist now to be read again for each micro-batch. An older store gets `erasures` only later.
    listed = store.read(ERASURES) if store.has_table(ERASURES) else store.read(COMMITLOG).where(is_erased())
    return without_erased(appended, listed.where(F.col("topic") == topic))


def _fail_on_deleted(messages: DataFrame, store: StoreTables, topic: str) -> DataFrame:
    """Fail any micro-batch that contains a message which retention or truncation has since removed from the log.

    Spark reads the static side of a join again for each micro-batch, so this also sees deletions while the query runs.
    """
    is_log = (F.col("topic") == LOG_TOPIC) & (F.col("queue_id") == LOG_BOUNDS_QUEUE)
    expires_early = (F.col("topic") == topic) & F.lit(topic in expiring_topic_hours(store.settings))
    log_start = store.read(QUEUE_BOUNDS).agg(
        F.max(F.when(is_log, F.col("min_offset"))).alias("log_start"),
        F.map_from_entries(F.collect_list(F.when(expires_early, F.struct("queue_id", "min_offset")))).alias(
            "queue_starts"
        ),
    )
    truncations = store.read(CUTS).agg(
        F.collect_list(F.struct("append_seq", "physical_offset")).alias("truncations")
    )
    offset = F.col("physical_offset")
    # Offsets are reused after a truncation, so it applies only to the appends that preceded it.
    is_truncated = F.exists(
        "truncations",
        lambda truncation: (
            (F.col("append_seq") < truncation["append_seq"]) & (offset >= truncation["physical_offset"])
        ),
    )
    expired = F.format_string(
        "STREAM_DATA_EXPIRED: retention deleted the message at physical offset %s before this stream processed it. "
        "To accept the loss, start again with a new checkpoint; the log now starts at offset %s",
        offset,
        "log_start",
    )
    truncated = F.format_string(
        "STREAM_DATA_TRUNCATED: a log truncation removed the message at physical offset %s before this stream processed "
        "it. The table cut_rows has the removed messages. To continue, use a new checkpoint and set from_offset",
        offset,
    )
    is_expired = (offset < F.col("log_start")) | (
        F.col("queue_offset") < F.col("queue_starts")[F.col("queue_id")]
    )
    problem = F.when(is_expired, expired).when(is_truncated, truncated)
    return (
        messages.crossJoin(F.broadcast(log_start.crossJoin(truncations)))
        .where(F.assert_true(problem.isNull(), problem).isNull())
        .drop("log_start", "queue_starts", "truncations")
    )


def _filter_condition(expression: str | None, filter_type: str) -> Column:
    if filter_type.upper() == "TAG":
        return TagFilter.parse(expression).matches_tags(F.col("tags"))
    if filter_type.upper() != "SQL92":
        raise BadInput(
            f"filter_type is {filter_type!r}; a stream accepts TAG or SQL92.", code="INVALID_OPTION"
        )
    if expression is None:
        raise BadInput("filter_type SQL92 needs a filter, such as `amount > 100`.", code="MISSING_OPTION")
    return sql92_condition(expression, F.col("properties"))


def _expect_integer(name: str, value: int | None, minimum: int, maximum: int) -> None:
    if value is not None and (type(value) is not int or not minimum <= value <= maximum):
        raise BadInput(
            f"{name} is {value!r}; expected an integer from {minimum} to {maximum:,}.", code="INVALID_OPTION"
        )


def _expect_streamable(store: StoreTables) -> None:
    if store.as_of_ms is not None:
        raise BadInput(
            "A store opened with as_of is fixed at a past time and cannot be streamed; open the store without as_of.",
            code="CONFLICTING_OPTIONS",
        )
    if is_connect(store.spark):
        raise BadInput(
            "stream does not work over Spark Connect. Use spark-submit or commitlake.spark_session().",
            code="SPARK_CONNECT_UNSUPPORTED",
        )
    for name in _LOSSY_SETTINGS:
        if str(store.spark.conf.get(name)).strip().lower() == "true":
            raise BadInput(
                f"{name} is true, so a stream would silently skip the messages of an unreadable file. Set it to false.",
                code="STREAM_SETTING_UNSAFE",
            )
