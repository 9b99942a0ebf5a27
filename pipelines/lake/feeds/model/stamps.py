"""The stamp of a Canal message: its `ts`, followed by five digits for its batch's `id`. It is 0 without `ts`."""

from commitlake.pipelines.lake.feeds.model.units import Stamp

DIGITS = 100_000
# Batch ids start again after a restart, so equal ones that are further apart belong to different batches.
_BATCH_MS = 60_000
# TiCDC, which also writes this format, has no batches, and sends the id 0.
STAMP_SQL = f"coalesce(try_add(try_multiply({{ts}}, {DIGITS}), IF({{id}} > 0, ({{id}} - 1) % {DIGITS - 1} + 1, 0)), 0)"


def batch_of(stamp: Stamp) -> int:
    return stamp % DIGITS


def sent_ms(stamp: Stamp) -> int:
    return stamp // DIGITS


def may_share_batch(one: Stamp, other: Stamp) -> bool:
    is_near = batch_of(one) > 0 and abs(one - other) <= _BATCH_MS * DIGITS
    return one == other or (is_near and batch_of(one) == batch_of(other))


def may_share_batch_sql(one: str, other: str) -> str:
    is_near = f"{one} % {DIGITS} > 0 AND abs({one} - {other}) <= {_BATCH_MS * DIGITS}"
    return f"({one} = {other} OR {is_near} AND {one} % {DIGITS} = {other} % {DIGITS})"
