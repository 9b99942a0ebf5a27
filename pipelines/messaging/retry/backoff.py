"""Compute the delay of each failed message's retry (docs/rocketmq/delay-retry-transaction.md 4.5)."""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import over_columns
from commitlake.pipelines.storage.log.park import UNKNOWN_LEVEL_MS
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, Settings

# The first retry uses level 3 of the store's backoff schedule, the second level 4, and so on.
FIRST_RETRY_LEVEL = 3


def level_for(delay_ms: int, levels_ms: Sequence[int]) -> int:
    """Return the delay level under which a retry waits: the shortest that is long enough, or else the longest.

    >>> [level_for(each, [1_000, 60_000, 300_000]) for each in (0, 60_000, 61_000, 10**9)]
    [1, 2, 3, 3]
    """
    ordered = sorted((each, level) for level, each in enumerate(levels_ms, 1))
    return next((level for each, level in ordered if each >= delay_ms), ordered[-1][1])


def with_backoff(failed: pa.Table, settings: Settings, own_delays_ms: Sequence[int] = ()) -> pa.Table:
    """Add `delay_ms` to failed messages, and the unclamped `level` by which a broker would schedule an exported retry.

    A positive `delay_level` selects an entry of retryDelayLevel. Otherwise `reconsume_times` selects one of the group's
    own delays, or else of retryDelayLevel. With own delays, `failed` also needs `return_type`.
    """
    attempts = failed["reconsume_times"].fill_null(0).to_numpy().astype(np.int64)
    requested = failed["delay_level"].fill_null(0).to_numpy()
    levels = np.where(requested > 0, requested, np.minimum(attempts + FIRST_RETRY_LEVEL, INT_MAX))
    delays_ms = np.take([UNKNOWN_LEVEL_MS, *settings.retry_levels_ms], levels, mode="clip")
    if own_delays_ms:
        # The level after a timeout is a default too, not the listener's choice.
        is_default = (requested <= 0) | pc.equal(failed["return_type"], "TIME_OUT").to_numpy()
        own_levels = [level_for(each, settings.delay_levels_ms) for each in own_delays_ms]
        levels = np.where(is_default, np.take(own_levels, attempts, mode="clip"), levels)
        delays_ms = np.where(is_default, np.take(own_delays_ms, attempts, mode="clip"), delays_ms)
    return failed.append_column("level", pa.array(levels, pa.int32())).append_column("delay_ms", [delays_ms])


def with_backoff_in_spark(
    failed: DataFrame, settings: Settings, own_delays_ms: Sequence[int] = ()
) -> DataFrame:
    """Apply `with_backoff` on the executors."""

    def backoff(times: pa.Array, delay_level: pa.Array, return_type: pa.Array) -> pa.Array:
        rows = pa.table({"reconsume_times": times, "delay_level": delay_level, "return_type": return_type})
        added = with_backoff(rows, settings, own_delays_ms).select(["level", "delay_ms"])
        return added.to_struct_array().combine_chunks()

    given = (
        F.col("reconsume_times"),
        F.col("delay_level"),
        F.col("return_type") if own_delays_ms else F.lit(""),
    )
    both = over_columns(backoff, "struct<level: int, delay_ms: bigint>", *given)
    return failed.withColumn("backoff", both).select(*failed.columns, "backoff.*")
