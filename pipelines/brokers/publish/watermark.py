"""Remember how far a replay has searched the log, so that repeating it reads only newer messages."""

import re
from dataclasses import astuple, dataclass

from commitlake.pipelines.brokers.publish.positions import PositionRow, read_rows, rows_writes
from commitlake.pipelines.storage.log.one_row import last_row
from commitlake.pipelines.storage.rocketmq.published import digest
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot

# Functions whose value changes between runs. A false match, as in a string, costs only the watermark.
_CHANGING = re.compile(
    r"(?i)\b(current_(date|time\w*)|(curdate|now|localtimestamp|unix_timestamp|rand\w*|uniform|uuid|shuffle)\W*\()"
)


@dataclass(frozen=True)
class Watermark:
    """Every match below the physical offset `offset` was sent, skipped or cancelled."""

    offset: int = 0
    sent: int = 0
    skipped: int = 0
    cancelled: int = 0


def is_stable(where: str) -> bool:
    """Return whether a predicate has the same value for a message in every run.

    >>> is_stable("topic = 'Orders'"), is_stable("store_time < now() - INTERVAL 1 HOUR")
    (True, False)
    """
    return _CHANGING.search(where) is None


def read_watermark(snapshot: Snapshot, publish_id: str, where: str) -> Watermark:
    """Return a replay's watermark. It is void for another predicate, and after a truncation of the log below it."""
    rows = {row.queue_id: row for row in read_rows(snapshot, f"searched {publish_id}")}
    if not rows or rows[0].topic != _fingerprint(snapshot, where, rows[0].physical_offset):
        return Watermark()
    return Watermark(*(rows[number].physical_offset for number in sorted(rows)))


def plan_watermark(
    snapshot: Snapshot, searched: Snapshot, publish_id: str, where: str, new: Watermark
) -> Plan:
    """Plan recording a watermark in the log of the snapshot `searched`."""
    name = _fingerprint(searched, where, new.offset)
    rows = [PositionRow(name, *each) for each in enumerate(astuple(new))]
    return Plan(rows_writes(snapshot, {f"searched {publish_id}": rows}))


def _fingerprint(snapshot: Snapshot, where: str, offset: int) -> str:
    log_start = read_unverified_log_offsets(snapshot).min_offset
    last = last_row(snapshot, offset, log_start) if offset > log_start else None
    return digest(where.strip(), last and (last.physical_offset, last.store_timestamp, last.append_id))
