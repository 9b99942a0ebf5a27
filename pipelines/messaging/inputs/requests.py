"""Read files of requests about stored messages, such as retrying a failed message or committing a transaction."""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark import StorageLevel
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import NullType

from commitlake.pipelines.engine.runtime.query_size import SMALL_ROWS, has_one_partition, note_large_read
from commitlake.pipelines.engine.spark_internals.catalyst import number_at
from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.column_names import ColumnSpec, map_columns
from commitlake.pipelines.messaging.inputs.files import InputPaths, list_input, path_list
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.reader import open_reader
from commitlake.pipelines.messaging.inputs.scan import SPLIT_COLUMNS, translating_read_errors
from commitlake.pipelines.messaging.inputs.table_reader import mapped_rows
from commitlake.pipelines.messaging.inputs.values import identifier, quoted, whole_number
from commitlake.pipelines.storage.log.claims import NEAR_BYTES, at_offsets, spans_of_offsets
from commitlake.pipelines.storage.log.offset_columns import last_not_above
from commitlake.pipelines.storage.log.park import is_parking_topic
from commitlake.pipelines.storage.rocketmq.ascii_case import ascii_upper
from commitlake.pipelines.storage.rocketmq.message_ids import message_id, offset_in_id
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

RequestSource = InputPaths | DataFrame

BAD_REQUESTS_LISTED = 20

# The names in RocketMQ's API. Its msgId is the producer's unique key, and offsetMsgId the id that the broker assigns.
_ALIASES = {
    "commitLogOffset": "physical_offset",
    "offsetMsgId": "message_id",
    "msgId": "unique_key",
    "UNIQ_KEY": "unique_key",
    "delayTimeLevel": "delay_level",
    "tranStateTableOffset": "queue_offset",
}
_QUOTED_ROW_CHARS = 200
# `monotonically_increasing_id` has a row's number within its partition in these low bits.
_ROW_NUMBER_BITS = 33


def describe_source(source: RequestSource) -> str:
    """Name a source of requests for error messages."""
    return "the DataFrame" if isinstance(source, DataFrame) else ", ".join(path_list(source))


def read_requests(
    spark: SparkSession,
    source: RequestSource,
    columns: Mapping[str, str],
    options: InputOptions | None = None,
) -> DataFrame:
    """Read and validate requests from files in any input format, or from a DataFrame.

    The requests are copied, so a run executes exactly those that it validated, even if the source changes. Up to SMALL_ROWS
    are held by the driver, and more on the executors' disks.

    Args:
        columns: The type of each column. A column that the source lacks is null.

    Returns:
        `columns`, preceded by `request`, the position in the source.

    Raises:
        BadInput: If the source is missing, a column is unknown or a value is invalid.
    """
    spec, options = ColumnSpec(tuple(columns), _ALIASES), options or InputOptions()
    files: Mapping[int, int] = {0: 0}
    one_split = [F.lit(0).cast("long").alias(name) for name in SPLIT_COLUMNS]
    if isinstance(source, DataFrame):
        rows = mapped_rows(source, map_columns(source.columns, spec, options), one_split)
    elif (listing := list_input(spark, source, options)).files:
        _, reader = open_reader(spark, listing, spec, options)
        rows, files = reader.rows(spark, listing.files), reader.scan.hashes
    else:
        rows = spark.range(0).select(*one_split)
    typed = _typed(rows, columns)
    with translating_read_errors():
        table = typed.limit(SMALL_ROWS + 1).toArrow()
        if table.num_rows > SMALL_ROWS:
            note_large_read(spark)
            return _held_by_executors(spark, typed, files, describe_source(source)).select(
                "request", *columns
            )
    # Spark reads the largest file first.
    indexes = [files[file_hash] for file_hash in table["file_hash"].to_pylist()]
    table = table.take(np.lexsort((table["row_id"].to_numpy(), table["block_start"].to_numpy(), indexes)))
    _raise_if_any(
        pc.drop_null(table["problem"])[: BAD_REQUESTS_LISTED + 1].to_pylist(), describe_source(source)
    )
    numbered = table.select(list(columns)).add_column(0, "request", pa.array(np.arange(table.num_rows)))
    # Spark stops reading an Arrow table at an empty chunk.
    return spark.createDataFrame(numbered.combine_chunks())


def _held_by_executors(
    spark: SparkSession, typed: DataFrame, files: Mapping[int, int], path: str
) -> DataFrame:
    """Copy and validate the rows of `_typed`, and add `request`. `files` has the index of each `file_hash`."""
    rows = moved(typed.localCheckpoint(storageLevel=StorageLevel.DISK_ONLY), spark)
    partition = F.shiftright("row_id", _ROW_NUMBER_BITS).alias("partition")
    # Collects one row per split, or per partition of a DataFrame. Within each, `row_id` has no gaps.
    parts = rows.groupBy(*SPLIT_COLUMNS, partition).agg(
        F.min("row_id").alias("first"), F.count("*").alias("rows"), F.count("problem").alias("problems")
    )
    ordered = sorted(parts.collect(), key=lambda part: (files[part.file_hash], part.block_start, part.first))
    firsts, counts = (np.array([part[name] for part in ordered], np.int64) for name in ("first", "rows"))
    by_id, shifts = np.argsort(firsts), np.cumsum(counts) - counts - firsts
    shift = number_at(shifts[by_id], last_not_above(firsts[by_id], F.col("row_id")))
    numbered = rows.withColumn("request", F.col("row_id") + shift)
    if any(part.problems for part in ordered):
        invalid = numbered.where(F.col("problem").isNotNull())
        expect_no_problems(invalid.orderBy("request").select("problem"), path)
    return numbered


def _typed(rows: DataFrame, columns: Mapping[str, str]) -> DataFrame:
    """Cast request rows to their types. Each keeps its split, and gets a `row_id` and its first validation error."""
    kinds, values, problems = {field.name: field.dataType for field in rows.schema}, [], []
    if "problem" in kinds:
        problems.append(
            F.concat(F.substring("raw", 1, _QUOTED_ROW_CHARS), F.lit(" is not a valid row: "), "problem")
        )
    for name, target in columns.items():
        column, kind = (F.col(name), kinds[name]) if name in kinds else (F.lit(None), NullType())
        value, problem = (
            identifier(name, column, kind) if target == "string" else whole_number(name, column, kind, target)
        )
        values.append(value.alias(name))
        problems.append(problem)
    problem = F.make_valid_utf8(F.coalesce(*problems)).alias("problem")
    return rows.select(*values, *SPLIT_COLUMNS, F.monotonically_increasing_id().alias("row_id"), problem)


def expect_no_problems(problems: DataFrame, path: str) -> None:
    """Raise BadInput if a DataFrame of validation errors is not empty, and quote the first few."""
    _raise_if_any([row[0] for row in problems.limit(BAD_REQUESTS_LISTED + 1).collect()], path)


def _raise_if_any(problems: list[str], path: str) -> None:
    if problems:
        listed = "".join(f"\n  {problem}" for problem in problems[:BAD_REQUESTS_LISTED])
        more = "\n  …" if len(problems) > BAD_REQUESTS_LISTED else ""
        raise BadInput(
            f"Some requests in {path} are invalid, so none was executed. Correct or remove them:{listed}{more}",
            code="INVALID_REQUESTS",
        )


def are_few_requests(spark: SparkSession, requests: DataFrame) -> bool:
    """Return whether the requests are on the driver, or the operation has read only small data so far."""
    return requests.isLocal() or has_one_partition(spark)


def with_log_rows(snapshot: Snapshot, requests: DataFrame) -> DataFrame:
    """Look up in the commit log the message that each request identifies by offset or message id.

    Adds `asked_offset`, and the row's offset (`source_offset`) and other columns except the body, null if there is no row.

    Args:
        requests: Has `request`, `physical_offset` and `message_id`, and no other column of the log.
    """
    located = requests.withColumn(
        "asked_offset", F.coalesce("physical_offset", offset_in_id(F.col("message_id")))
    )
    # Collects a row per megabyte of the log that has a request, to prune the scan of the log.
    offsets = located.select("asked_offset").where(F.col("asked_offset").isNotNull())
    if are_few_requests(offsets.sparkSession, requests):
        offsets = offsets.coalesce(1)  # saves the shuffle
    bounds = (
        offsets.groupBy(F.floor(F.col("asked_offset") / NEAR_BYTES))
        .agg(F.min("asked_offset").alias("first"), F.max("asked_offset").alias("last"))
        .toArrow()
    )
    spans = spans_of_offsets(np.r_[bounds["first"].to_numpy(), bounds["last"].to_numpy()])
    log = snapshot.read(COMMITLOG, at_offsets(spans)).select(
        F.col("physical_offset").alias("row_offset"),
        message_id().alias("row_id"),
        *[name for name in COMMITLOG.names if name not in ("physical_offset", "body", "source_offset")],
    )
    matches = (F.col("row_offset") == F.col("asked_offset")) & (
        F.col("message_id").isNull() | (ascii_upper("message_id") == F.col("row_id"))
    )
    return located.join(log, matches, "left").withColumnRenamed("row_offset", "source_offset").drop("row_id")


def expect_not_parked(found: DataFrame, path: str) -> None:
    """Raise BadInput if a request names a delayed or uncommitted message, which no consumer can have received."""
    is_parked = is_parking_topic(F.col("topic"))
    message = F.format_string(
        "message %d is in the system topic %s, awaiting its due time or transaction, so no group has consumed it",
        F.col("source_offset"),
        F.col("topic"),
    )
    expect_no_problems(found.select(F.when(is_parked, message).alias("problem")).where(is_parked), path)


def expect_all_found(found: DataFrame, path: str) -> None:
    """Raise BadInput if a request does not identify a message in the log."""
    expect_no_problems(
        found.select(missing_message().alias("problem")).where(F.col("problem").isNotNull()), path
    )


def missing_message() -> Column:
    """Build a column with the error text for requests whose message is not in the log; null for the others."""
    name = F.coalesce(quoted(F.col("message_id")), F.col("physical_offset").cast("string"))
    nameless = F.lit("a request names no message: give physical_offset or message_id")
    missing = F.col("source_offset").isNull()
    return F.when(name.isNull(), nameless).when(missing, F.format_string("no message %s is in the log", name))
