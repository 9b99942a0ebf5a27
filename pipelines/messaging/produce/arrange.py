"""Rewrite an input to temporary files when a put must sort it or call a Python queue selector.

Only unsorted input and Python selectors need this; other input is read twice in place. File boundaries depend only on the
input and its split limit, so a resumed put stages the same rows in the same files.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.messaging.inputs.message_values import with_typed_columns
from commitlake.pipelines.messaging.inputs.messages import staged_input
from commitlake.pipelines.messaging.inputs.splits import MAX_SPLIT_BYTES
from commitlake.pipelines.messaging.produce.accepted_input import AcceptedInput
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.messaging.produce.selectors import Selector, with_selected_queues
from commitlake.pipelines.messaging.produce.violations import AcceptRules
from commitlake.pipelines.messaging.produce.whole_batches import join_divided_batches
from commitlake.pipelines.storage.log.count import DEFAULT_ARRIVAL, SAMPLE_INTERVAL_ROWS, CountedSplit
from commitlake.pipelines.storage.log.offset_columns import input_row, last_not_above

# Stored (possibly compressed) input bytes per staged file. One task sorts each file and later reads it as one split.
FILE_BYTES = 128 * 1024**2
SMALL_FILE_BYTES = 8 * 1024**2
# Upper bound on input rows, used to pack an arrival rank and a row number into one long.
_ROWS = 2**40


def arrange(
    counted: CountedInput,
    rules: AcceptRules,
    directory: str,
    batch_id: str,
    selects: bool,
    select: Selector | None,
) -> AcceptedInput:
    """Rewrite a put's input as Parquet in `directory`, stably sorted by its `arrival` column, and open the result.

    Args:
        rules: Validation rules for the staged rows.
        selects: Whether a Python selector chooses the queues.
        select: The user's selector, or None for the random selector.
    """
    source, spark, by_arrival = counted.source, counted.given.session_with_splits(), counted.is_out_of_order
    arrival = F.coalesce("arrival", F.lit(DEFAULT_ARRIVAL).cast("long"))
    rows = (
        source.read(spark)
        .transform(with_typed_columns, source)
        .withColumn("position", input_row(counted.splits))
        .withColumn("order", arrival if by_arrival else F.lit(0).cast("long"))
    )
    if selects:
        rows = rows.transform(with_selected_queues, select, counted.rules.queue_nums.of, batch_id)
    # A file boundary could divide a message batch. Only a large cluster makes up for the cost of joining it again.
    has_batches = any(split.has_batches for split in counted.splits)
    is_one_file = has_batches and source.split_limit_bytes == MAX_SPLIT_BYTES
    wanted = 1 if is_one_file else _files_of(source.stored_bytes, source.split_limit_bytes)
    borders = file_boundaries(counted.splits, by_arrival, wanted)
    files = len(borders[0]) + 1
    ordered = rows.repartitionById(files, _file_of(*borders)).sortWithinPartitions("order", "position")
    helpers = ["file_hash", "block_start", "position", "order", "sharding_key"]
    kept = ordered.drop(*helpers)
    kept.write.mode("overwrite").option("maxRecordsPerFile", 0).parquet(directory)
    if has_batches and not is_one_file:
        join_divided_batches(spark, directory, kept.schema, "batch")
    columns = source.columns | ({"queue_id"} if selects else set())
    staged = replace(
        staged_input(spark, directory, source), columns=columns, split_limit_bytes=source.split_limit_bytes
    )
    # Read whole files: file boundaries are deterministic, but row group boundaries may not be.
    return replace(
        counted.given, source=staged, rules=replace(rules, queues_are_selected=selects), whole_files=True
    )


def _files_of(stored_bytes: int, limit_bytes: int = MAX_SPLIT_BYTES) -> int:
    """Return the number of temporary files to write when sorting an input of this size.

    >>> _files_of(0), _files_of(SMALL_FILE_BYTES + 1), _files_of(100 * FILE_BYTES)
    (1, 2, 100)
    """
    each = min(max(stored_bytes // 8, SMALL_FILE_BYTES), FILE_BYTES, limit_bytes)
    return max(1, -(-stored_bytes // each))


def file_boundaries(
    splits: Sequence[CountedSplit], by_arrival: bool, files: int
) -> tuple[np.ndarray, np.ndarray]:
    """Choose the boundaries that range-partition the input into up to `files` parts of similar row count.

    Rows sort by their `arrival` column (if `by_arrival`), then by row number. The boundaries are estimated from sampled
    rows and returned as two arrays: their `arrival` values and their row numbers.
    """
    rows = np.array([split.rows for split in splits], np.int64)
    firsts = np.cumsum(rows) - rows
    steps = [np.arange(0, count, SAMPLE_INTERVAL_ROWS) for count in rows]
    positions = np.concatenate([first + step for first, step in zip(firsts, steps, strict=True)])
    # Each sample represents the rows up to the next sample in its split.
    weights = np.concatenate(
        [np.minimum(SAMPLE_INTERVAL_ROWS, count - step) for count, step in zip(rows, steps, strict=True)]
    )
    arrivals = np.zeros(len(positions), np.int64)
    if by_arrival:
        arrivals = np.concatenate([arrival for split in splits for arrival in split.arrivals])
    order = np.lexsort((positions, arrivals))
    before = np.cumsum(weights[order]) - weights[order]
    wanted = np.arange(1, files) * int(rows.sum()) // files
    chosen = np.unique(np.searchsorted(before, wanted))
    begins = order[chosen[(chosen > 0) & (chosen < len(order))]]
    return arrivals[begins], positions[begins]


def _file_of(arrivals: np.ndarray, positions: np.ndarray) -> Column:
    """Return the range partition of a row, by comparing its (`order`, `position`) sort key with the boundaries."""
    different, numbers = np.unique(arrivals, return_inverse=True)
    found = search(different, F.col("order")).cast("long")
    key = F.when(found >= 0, found * _ROWS + F.col("position")).otherwise((-found - 1) * _ROWS - 1)
    return last_not_above(numbers.astype(np.int64) * _ROWS + positions, key) + 1
