"""Read and write the `erasures` table. An erasure's rows are recorded before anything is overwritten."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from functools import reduce
from typing import Any

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_file_lists import row_count
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.erase.records import IS_HIT
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.scrubs import with_superseded
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.holes import touches_a_hole
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.row_filter import one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.times import system_time_ms
from commitlake.schemas import COMMITLOG, CUT_ROWS, CUTS, ERASURES, REMAINDERS, Table

# In order. Each store keeps its own state, so a slave's may differ from its master's.
RECORDED, REDACTED, COMPLETE = "recorded", "redacted", "complete"

# Replaced files are kept as long as VACUUM would keep them, for time travel and for streams that lag.
GRACE_MS = 7 * 24 * 3_600_000
# Up to this many rows, the driver reads and rewrites the table itself.
MAX_DRIVER_ROWS = 2_000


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
    ) -> Erasure:
        return cls(erasure_id, state, reason, now_ms, system_time_ms(), purge_ms, log_end_offset)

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
        names = [field.name for field in fields(Erasure)]
        if _fits_the_driver(snapshot):
            rows = snapshot.rows(ERASURES)
        else:
            rows = snapshot.read(ERASURES).select(*names).distinct().collect()  # one row per erasure
        found = {Erasure(*(row[name] for name in names)) for row in rows}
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


def plan_record_with_remainders(
    snapshot: Snapshot,
    erasure: Erasure,
    found: Mapping[str, DataFrame],
    remainders: DataFrame,
    searched: Snapshot,
) -> Plan:
    """Like `plan_record`, after the remainders that were computed from the snapshot `searched`.

    Raises:
        StoreError: If another erasure has listed one of their records since. Neither remainder would count.
    """
    known = _ids(read_erasures(searched))
    newer = [each for each in read_erasures(snapshot) if each.erasure_id not in known]
    if newer and not remainders.join(rows_of(snapshot, newer), list(IDENTITY), "left_semi").isEmpty():
        raise StoreError(
            "A concurrent erasure has selected rows of the same messages, so this one was not recorded. It is "
            "safe to retry.",
            code="CONCURRENT_ERASURE",
        )
    rows = remainders.withColumn("erasure_ids", F.array_append("erasure_ids", erasure.erasure_id))
    return Plan((snapshot.append(REMAINDERS, rows), *plan_record(snapshot, erasure, found).writes))


def plan_label_truncated(snapshot: Snapshot) -> Plan:
    """Plan setting `found_in` to `cut_rows` for the listed records that this log lacks, and to `commitlog` for the others.

    After a failover, another message may have a listed offset. Once its segment has expired, only this label shows that.
    """
    if snapshot.is_empty(ERASURES) or (len(read_epochs(snapshot)) == 1 and snapshot.is_empty(CUTS)):
        return Plan()
    offset, found_in = F.col("physical_offset"), F.col("found_in")
    log_end = read_unverified_log_offsets(snapshot).next_offset
    # Retention raises the start offset before it deletes rows, so read that offset after the log was pinned.
    log_start = read_unverified_log_offsets(Snapshot(snapshot.store)).min_offset
    is_decidable = (
        found_in.isin(COMMITLOG.name, CUT_ROWS.name)
        & (offset >= log_start)
        & ((offset < log_end) | F.lit(not is_slave(snapshot)))
        & ~touches_a_hole(snapshot, offset, offset + 1)
    )
    journal = snapshot.read(ERASURES)
    present = RowSet.of(journal.where(is_decidable).select(*IDENTITY)).among(
        snapshot.read(COMMITLOG), IDENTITY
    )
    label = F.when(F.col("is_present"), COMMITLOG.name).when(is_decidable, CUT_ROWS.name).otherwise(found_in)
    labelled = journal.join(
        present.select(*IDENTITY, F.lit(True).alias("is_present")), list(IDENTITY), "left"
    ).withColumn("label", label)
    changed = labelled.where(F.col("label") != found_in).select("erasure_id").distinct()
    if not (ids := [row[0] for row in changed.collect()]):  # one row per erasure
        return Plan()
    where = one_of("erasure_id", ids)
    rows = labelled.where(where.condition()).withColumn("found_in", F.col("label"))
    return Plan((snapshot.replace(ERASURES, rows, where),))


def plan_state(
    snapshot: Snapshot, erasures: Collection[Erasure], before: Collection[str], state: str, now_ms: int
) -> Plan:
    """Plan moving those of the erasures to `state` that are still in one of the states `before`."""
    ids = _ids(erasures)
    changed = [each for each in read_erasures(snapshot) if each.erasure_id in ids and each.state in before]
    values = {"state": state, "completed_ms": now_ms if state == COMPLETE else None}
    return _plan_update(snapshot, dict.fromkeys(_ids(changed), values))


def plan_purge_by(snapshot: Snapshot, purge_ms: Mapping[str, int]) -> Plan:
    """Plan bringing forward the time at which incomplete erasures delete their old files. `purge_ms` is keyed by id."""
    changed = [
        each
        for each in read_erasures(snapshot)
        if each.state != COMPLETE and purge_ms.get(each.erasure_id, each.purge_ms) < each.purge_ms
    ]
    return _plan_update(snapshot, {name: {"purge_ms": purge_ms[name]} for name in _ids(changed)})


def plan_copy(snapshot: Snapshot, source: Snapshot) -> Plan:
    """Plan recording the erasures that another replica has applied and this store does not know."""
    known = _ids(read_erasures(snapshot))
    new = [each for each in read_erasures(source) if each.erasure_id not in known and each.state != RECORDED]
    if not new:
        return Plan()
    rows = rows_of(source, new).withColumns(
        {"state": F.lit(RECORDED), "completed_ms": F.lit(None).cast("long")}
    )
    if source.is_empty(REMAINDERS):
        return Plan((snapshot.append(ERASURES, rows),))
    theirs = source.read(REMAINDERS).where(F.arrays_overlap("erasure_ids", F.lit(sorted(_ids(new)))))
    remainders = with_superseded(theirs, snapshot.read(ERASURES)).where(~F.col(IS_HIT))
    return Plan((snapshot.append(REMAINDERS, remainders), snapshot.append(ERASURES, rows)))


def _plan_update(snapshot: Snapshot, values: Mapping[str, Mapping[str, Any]]) -> Plan:
    """Plan setting columns, whose `values` are given by erasure id. Each erasure names the same columns."""
    if not values:
        return Plan()
    if _fits_the_driver(snapshot):
        rows = [{**row.asDict(), **values.get(row.erasure_id, {})} for row in snapshot.rows(ERASURES)]
        return Plan((snapshot.replace(ERASURES, rows),))

    def column(name: str) -> Column:
        by_id = F.create_map(*(F.lit(part) for key, own in values.items() for part in (key, own[name])))
        return by_id[F.col("erasure_id")].cast(ERASURES.columns[name].dataType)

    where, columns = (
        one_of("erasure_id", values),
        {name: column(name) for name in next(iter(values.values()))},
    )
    return Plan((snapshot.replace(ERASURES, snapshot.read(ERASURES, where).withColumns(columns), where),))


def _fits_the_driver(snapshot: Snapshot) -> bool:
    files = snapshot.listed_files(ERASURES)
    count = None if files is None else row_count(files)
    return count is not None and count <= MAX_DRIVER_ROWS


def _as_rows_of(table: Table, rows: DataFrame, values: Mapping[str, Column]) -> DataFrame:
    return rows.select(
        *(values.get(each.name, F.lit(None)).cast(each.dataType).alias(each.name) for each in table.columns)
    )


def _ids(erasures: Collection[Erasure]) -> set[str]:
    return {erasure.erasure_id for erasure in erasures}
