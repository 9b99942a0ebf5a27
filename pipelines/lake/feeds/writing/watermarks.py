"""Store a table's watermark in the transaction versions of each commit, and read its history."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import Watermark
from commitlake.pipelines.lake.feeds.model.units import (
    LOG_START,
    NEVER,
    Offset,
    SourceMs,
    SourcePosition,
    Stamp,
)
from commitlake.pipelines.lake.targets.target import APP_PREFIX, Target

# A position has up to 38 digits, so it takes two transaction versions.
_WATERMARK = [f"{APP_PREFIX}watermark.{name}" for name in ("high", "low", "time_ms", "stamp", "digest")]
# The offset of the round's first change of the table. Releases up to 0.5.0 did not store it.
_FIRST_CHANGE = f"{APP_PREFIX}first_change"


@dataclass(frozen=True)
class AppliedRound:
    """A round that a table has committed: its changes are in the offsets [start, end), and led to `watermark`."""

    start: Offset
    end: Offset
    watermark: Watermark


def watermark_versions(plan: TablePlan, end: Offset) -> dict[str, int]:
    mark = plan.watermark
    marks = (*divmod(mark.position + 1, 2**63), mark.time_ms + 1, mark.stamp + 1, mark.digest + 1)
    offsets = (each.span.first_offset for each in (*plan.rows, *plan.replaced) if each.load is None)
    return dict(zip(_WATERMARK, marks, strict=True)) | {_FIRST_CHANGE: min(offsets, default=end)}


def stored_watermark(table: Target) -> Watermark:
    return _watermark(list(map(table.version.transaction_version, _WATERMARK)))


def _watermark(versions: Sequence[int]) -> Watermark:
    high, low, time_ms, stamp, digest = versions
    position = SourcePosition((high << 63) + low - 1)
    return Watermark(position, SourceMs(time_ms - 1), Stamp(max(stamp - 1, NEVER)), max(digest - 1, NEVER))


def applied_rounds(table: Target) -> Iterator[AppliedRound | None]:
    """Yield a table's rounds, newest first. The last value is None if its older commits have been deleted."""
    for number in range(table.version.version, -1, -1):
        if (commit := table.log.commit(number)) is None:
            yield None
            return
        stored = commit.transaction_version
        versions = [each for each in map(stored, (f"{APP_PREFIX}offset", *_WATERMARK)) if each is not None]
        if len(versions) > len(_WATERMARK):  # a repair after another engine's checkpoint sets only some
            start = Offset(stored(_FIRST_CHANGE) or LOG_START)
            yield AppliedRound(start, Offset(versions[0]), _watermark(versions[1:]))
