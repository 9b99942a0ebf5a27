"""Decide which of a store's erasures a target has yet to apply. It may have belonged to another store when they ran."""

import hashlib
from collections.abc import Collection, Sequence

from commitlake.pipelines.lake.targets.target import ErasureMark
from commitlake.pipelines.maintenance.erase.journal import COMPLETE, RECORDED, Erasure


def plan_catch_up(
    journal: Sequence[Erasure], mark: ErasureMark, redacted: Collection[str] = ()
) -> tuple[list[Erasure], ErasureMark]:
    """Return the erasures to apply to a target now, and its mark afterwards.

    Args:
        redacted: The ids of `recorded` erasures whose records the caller has redacted. The others have to wait.
    """
    if mark == ErasureMark():
        # It has always had this owner, so a complete erasure has cleaned it or is older.
        applied = {each for each in journal if each.state == COMPLETE}
    else:
        applied = {each for each in journal if each.system_ms <= mark.through_ms}
        if _digest(applied) != mark.digest:
            applied = set()
    pending = [each for each in journal if each not in applied or each.state == RECORDED]
    waiting = [each for each in pending if each.state == RECORDED and each.erasure_id not in redacted]
    covered = [each for each in journal if all(each.system_ms < other.system_ms for other in waiting)]
    through_ms = max((each.system_ms for each in covered), default=0)
    return [each for each in pending if each not in waiting], ErasureMark(through_ms, _digest(covered), 0)


def _digest(erasures: Collection[Erasure]) -> int:
    """Hash the ids to 63 bits, which fit a Delta transaction version."""
    ids = "\n".join(sorted(each.erasure_id for each in erasures))
    return int.from_bytes(hashlib.sha256(ids.encode()).digest()[:8]) >> 1
