"""Apply a group's own backoff schedule to its failed messages."""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc


def level_for(delay_ms: int, levels_ms: Sequence[int]) -> int:
    """Return the delay level under which a retry waits: the shortest that is long enough, or else the longest.

    >>> [level_for(each, [1_000, 60_000, 300_000]) for each in (0, 60_000, 61_000, 10**9)]
    [1, 2, 3, 3]
    """
    ordered = sorted((each, level) for level, each in enumerate(levels_ms, 1)) or [(0, 1)]
    return next((level for each, level in ordered if each >= delay_ms), ordered[-1][1])


def with_own_delays(failed: pa.Table, delays_ms: Sequence[int], levels_ms: Sequence[int]) -> pa.Table:
    """Add `delay_ms` to rows of FAILED, and choose their `delay_level`. It is null if the listener has chosen a level.

    Args:
        levels_ms: The store's messageDelayLevel, by which a broker would schedule an exported retry.
    """
    attempts = np.clip(failed.column("reconsume_times").to_numpy(), 0, len(delays_ms) - 1)
    requested = failed.column("delay_level").fill_null(0).to_numpy()
    # The level after a timeout is a default too.
    has_timed_out = pc.equal(failed.column("return_type"), "TIME_OUT").to_numpy()
    is_chosen = (requested != 0) & ~has_timed_out
    levels = np.array([level_for(each, levels_ms) for each in delays_ms], np.int32)[attempts]
    return (
        failed.drop_columns("delay_level")
        .append_column("delay_level", pa.array(np.where(is_chosen, requested, levels), pa.int32()))
        .append_column("delay_ms", pa.array(np.array(delays_ms, np.int64)[attempts], mask=is_chosen))
    )
