"""Plans: descriptions of writes, computed from a snapshot and executed by `commit`."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import pyarrow as pa
from pyspark.sql import DataFrame

from commitlake.pipelines.storage.store.row_filter import RowFilter
from commitlake.schemas import Table

# A planner that reports values declares them as a TypedDict.


@dataclass(frozen=True)
class PlannedContents:
    """The expected contents of a commit, which planned.py verifies after the write. None means unknown.

    Attributes:
        rows: Number of rows added.
        first_offset: For a log append, the physical offset of the first row, in bytes.
        last_offset: For a log append, the physical offset of the last row, in bytes.
        next_offset: For a log append, the resulting log end offset, in bytes.
    """

    rows: int | None
    first_offset: int | None = None
    last_offset: int | None = None
    next_offset: int | None = None


@dataclass(frozen=True)
class Write:
    """A pending Delta commit to one table. It succeeds only if the table's `txnVersion` still equals `after`.

    Attributes:
        table: The target table.
        rows: The rows, with the table's columns. An Arrow table is written by the driver, without a Spark job.
        after: The transaction version in the plan's snapshot: -1 before the first commit, None for a blind append.
        base_version: The table's Delta version in that snapshot.
        replaces: The rows to replace, or None to append.
        key: The group whose transaction version is used, or "" for the table's.
        other_keys: If the rows are those of several groups, the transaction version of each further one in the snapshot.
        may_lose: Skip the write if it conflicts, instead of planning again. For tables that only cache derivable values.
        planned: The expected contents, if known.
        all_groups_after: If `key` is set, the transaction version of the last write that covered all consumer groups.
        repartition_by: If a replacement of the whole table changes its partitioning, the new partition columns.
        on_commit: Called with the commit's token once the write is committed and verified.
        versions: Further transaction versions to set, by application id.
        only_compacts: The rows are those that they replace. They are written without the store's lock, and the commit may
            follow others that have left their files alone.
    """

    table: Table
    rows: DataFrame | pa.Table
    after: int | None
    base_version: int
    replaces: RowFilter | None = None
    key: str = ""
    may_lose: bool = False
    planned: PlannedContents | None = None
    all_groups_after: int | None = None
    repartition_by: tuple[str, ...] | None = None
    on_commit: Callable[[str], None] | None = None
    versions: Mapping[str, int] = field(default_factory=dict)
    only_compacts: bool = False
    other_keys: Mapping[str, int] = field(default_factory=dict)

    @property
    def expected_versions(self) -> Mapping[str, int]:
        """By key, the transaction versions that must be unchanged. The commit raises each by one."""
        return {} if self.after is None else {self.key: self.after, **self.other_keys}

    @property
    def transaction_version(self) -> int | None:
        return None if self.after is None else self.after + 1

    @property
    def competes(self) -> bool:
        """Whether the plan is made again if another writer commits first."""
        return self.after is not None and not self.may_lose

    def following(self, earlier: Write) -> Write:
        """Return this write as it must be planned if an `earlier` one of the same plan is committed first."""
        if earlier.table is not self.table or self.after is None:
            return self
        after = self.after + 1 if self.key == earlier.key else self.after
        return replace(self, after=after, base_version=self.base_version + 1)


@dataclass(frozen=True)
class Plan[ResultT: Mapping[str, Any]]:
    """An ordered list of writes, and the result to report.

    Attributes:
        writes: In commit order: data first, caches last.
        result: Values for the job's result.
        concurrent_writes: How many leading writes run concurrently. They must be independent and target different tables.
        afterwards: Plans a final cache write from a snapshot taken after the other writes.
        follows_master: For replication, the master's URI. Only a slave of that master accepts the plan.
        is_import: The plan imports a broker's records, so a mirror accepts it.
    """

    writes: tuple[Write, ...] = ()
    result: ResultT = field(default_factory=lambda: cast(ResultT, {}))
    concurrent_writes: int = 0
    afterwards: Callable[[Any], Write] | None = None
    follows_master: str | None = None
    is_import: bool = False

    @property
    def stages(self) -> Iterator[Sequence[Write]]:
        """The writes, grouped into stages that run one after another. Writes within a stage run concurrently."""
        if self.concurrent_writes:
            yield self.writes[: self.concurrent_writes]
        for write in self.writes[self.concurrent_writes :]:
            yield (write,)
