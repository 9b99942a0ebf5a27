"""Read and write the `erasures` table. An erasure's rows are recorded before anything is overwritten, and never change."""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ERASURES, Table

# In order. Each store keeps its own state, so a slave's may differ from its master's.
RECORDED, REDACTED, COMPLETE = "recorded", "redacted", "complete"

# Replaced files are kept as long as VACUUM would keep them, for time travel and for streams that lag.
GRACE_MS = 7 * 24 * 3_600_000


@dataclass(frozen=True)
class Erasure:
    """The columns that all rows of one erasure share. See the table `erasures`."""

    erasure_id: str
    state: str
    reason: str
    requested_ms: int
    system_ms: int
    purge_ms: int
    log_end_offset: int

    @classmethod
    def new(
        cls,
        erasure_id: str,
        reason: str,
        now_ms: int,
        purge_ms: int,
        log_end_offset: int,
        state: str = RECORDED,
    ) -> "Erasure":
        return cls(erasure_id, state, reason, now_ms, time.time_ns() // 1_000_000, purge_ms, log_end_offset)

    def is_due(self, now_ms: int) -> bool:
        """Return whether a job has work to do: the erasure was interrupted, or its old files may be deleted now.

        >>> erasure = Erasure("id", REDACTED, "request 7", 0, 0, purge_ms=100, log_end_offset=0)
        >>> erasure.is_due(99), erasure.is_due(100)
        (False, True)
        """
        return self.state == RECORDED or (self.state == REDACTED and self.purge_ms <= now_ms)


def read_erasures(snapshot: Snapshot) -> Sequence[Erasure]:
    """Return the store's erasures, oldest first. Reads only metadata if there are none."""
    if snapshot.is_empty(ERASURES):
        return ()

    def read() -> Sequence[Erasure]:
        shared = snapshot.read(ERASURES).select(*(field.name for field in fields(Erasure))).distinct()
        found = [Erasure(*row) for row in shared.collect()]  # one row per erasure
        return sorted(found, key=lambda erasure: (erasure.requested_ms, erasure.erasure_id))

    return snapshot.cached("erasures", (ERASURES,), read)


def rows_of(snapshot: Snapshot, erasures: Collection[Erasure]) -> DataFrame:
    """Return the rows that the given erasures list."""
    return snapshot.read(ERASURES).where(F.col("erasure_id").isin(*_ids(erasures)))


def plan_record(snapshot: Snapshot, erasure: Erasure, found: Mapping[str, DataFrame]) -> Plan:
    """Plan recording an erasure. `found` maps a table's name to its selected rows, which have some columns of `erasures`."""
    shared = {**asdict(erasure), "completed_ms": erasure.requested_ms if erasure.state == COMPLETE else None}

    def listed(table_name: str, rows: DataFrame) -> DataFrame:
        values = {name: F.col(name) for name in rows.columns}
        values |= {name: F.lit(value) for name, value in {**shared, "found_in": table_name}.items()}
        return _as_rows_of(ERASURES, rows, values)

    rows = reduce(DataFrame.union, (listed(name, rows) for name, rows in found.items()))
    return Plan((snapshot.append(ERASURES, rows.coalesce(1)),))


def plan_state(
    snapshot: Snapshot, erasures: Collection[Erasure], before: Collection[str], state: str, now_ms: int
) -> Plan:
    """Plan moving those of the erasures to `state` that are still in one of the states `before`."""
    ids = _ids(erasures)
    changed = [each for each in read_erasures(snapshot) if each.erasure_id in ids and each.state in before]
    completed_ms = F.lit(now_ms if state == COMPLETE else None).cast("long")
    return _plan_update(snapshot, changed, {"state": F.lit(state), "completed_ms": completed_ms})


def plan_purge_by(snapshot: Snapshot, purge_ms: Mapping[str, int]) -> Plan:
    """Plan bringing forward the time at which incomplete erasures delete their old files. `purge_ms` is keyed by id."""
    changed = [
        each
        for each in read_erasures(snapshot)
        if each.state != COMPLETE and purge_ms.get(each.erasure_id, each.purge_ms) < each.purge_ms
    ]
    by_id = F.create_map(
        *(part for each in changed for part in (F.lit(each.erasure_id), F.lit(purge_ms[each.erasure_id])))
    )
    return _plan_update(snapshot, changed, {"purge_ms": by_id[F.col("erasure_id")].cast("long")})


def plan_copy(snapshot: Snapshot, source: Snapshot) -> Plan:
    """Plan recording the erasures that another replica has applied and this store does not know."""
    known = _ids(read_erasures(snapshot))
    new = [each for each in read_erasures(source) if each.erasure_id not in known and each.state != RECORDED]
    if not new:
        return Plan()
    rows = rows_of(source, new).withColumns(
        {"state": F.lit(RECORDED), "completed_ms": F.lit(None).cast("long")}
    )
    return Plan((snapshot.append(ERASURES, rows),))


def _plan_update(snapshot: Snapshot, erasures: Collection[Erasure], values: dict[str, Column]) -> Plan:
    if not erasures:
        return Plan()
    where = one_of("erasure_id", _ids(erasures))
    return Plan((snapshot.replace(ERASURES, rows_of(snapshot, erasures).withColumns(values), where),))


def _as_rows_of(table: Table, rows: DataFrame, values: Mapping[str, Column]) -> DataFrame:
    return rows.select(
        *(values.get(each.name, F.lit(None)).cast(each.dataType).alias(each.name) for each in table.columns)
    )


def _ids(erasures: Collection[Erasure]) -> set[str]:
    return {erasure.erasure_id for erasure in erasures}
