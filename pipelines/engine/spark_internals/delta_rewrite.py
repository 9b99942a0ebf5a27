"""Replace chosen data files of a Delta table, either with rearranged ones or with changed ones.

Delta's own OPTIMIZE cannot sort rows, and its public overwrite rejects append-only tables even if no row changes. Its
UPDATE mixes the rows of several files, and copies the statistics of the old ones into the new commit.
"""

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from urllib.parse import unquote

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import DeltaSnapshot, TableLog
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import StoreError


@dataclass(frozen=True, eq=False)
class AddAction:
    """A data file's `add` action from the Delta log, as parsed JSON."""

    fields: Mapping[str, Any]

    @cached_property
    def stats(self) -> Mapping[str, Any]:
        """The file's row count and column ranges. Empty if its writer collected none."""
        return dict(json.loads(self.fields.get("stats") or "{}"))

    @property
    def base_name(self) -> str:
        """The file's name without its directories."""
        return _base_name(self.fields["path"])


class RewriteTransaction:
    """One atomic rewrite of data files, based on the table's latest version.

    Concurrent appends do not conflict with it. A commit that removes one of the same files, or that changes the table's
    properties, does. `read` and `write` are thread-safe.
    """

    def __init__(self, spark: SparkSession, table: TableLog) -> None:
        make_active(spark)
        self._table, self._java = table, table.java
        self._delta = table.java.org.apache.spark.sql.delta
        self._transaction = table.delta_log.startTransaction()

    def files(self) -> list[AddAction]:
        """List the table's data files. Collects a few kilobytes per file."""
        return self._parsed(self._transaction.snapshot().allFiles().collectAsList())

    @property
    def snapshot(self) -> DeltaSnapshot:
        """The table version on which the transaction is based."""
        return DeltaSnapshot(self._table, self._transaction.snapshot())

    def removed_files(self) -> dict[str, int | None]:
        """Return the size in bytes of each file that a commit removed within the table's retention, by base name."""
        removed = self._parsed(self._transaction.snapshot().tombstones().collectAsList())
        return {each.base_name: each.fields.get("size") for each in removed}

    def removed_since(self, system_ms: int) -> set[str]:
        """Return the base names of the files that commits have removed after the given time."""
        removed = self._parsed(self._transaction.snapshot().tombstones().collectAsList())
        return {each.base_name for each in removed if each.fields.get("deletionTimestamp", 0) > system_ms}

    def read_version(self, app_id: str) -> int:
        """Return an application's transaction version, or -1. The commit conflicts if another writer changes it."""
        return int(self._transaction.txnVersion(app_id))

    def read(self, spark: SparkSession, files: Sequence[AddAction]) -> DataFrame:
        """Return the rows of `files`. `spark` must be the calling thread's active session."""
        actions = self._seq([self._java_action(file.fields) for file in files])
        rows = self._table.delta_log.createDataFrame(
            self._transaction.snapshot(), actions, False, self._java.scala.Option.empty()
        )
        return DataFrame(rows, spark)

    def write(self, rows: DataFrame) -> list[AddAction]:
        """Write data files, which stay invisible until `commit`. VACUUM deletes those that are never committed."""
        return self._parsed(self._transaction.writeFiles(rows._jdf))

    def commit(self, old: Sequence[AddAction], new: Sequence[AddAction], tags: Mapping[str, str]) -> None:
        """Replace the `old` files with the `new` ones, which get `tags`.

        Raises:
            StoreError: If the statistics show different row counts.
        """
        before, after = _row_count(old), _row_count(new)
        if None not in (before, after) and before != after:
            raise StoreError(
                f"Compaction of {self._table.path} wrote {after} rows, but the files to replace should have {before}. "
                "The original files were kept; run `commitlake validate --full` to check them.",
                code="COMMIT_MISMATCH",
            )
        now_ms = time.time_ns() // 1_000_000
        actions = [
            *(self._java_action({**file.fields, "dataChange": False, "tags": tags}) for file in new),
            *(self._java_action(file.fields).removeWithTimestamp(now_ms, False) for file in old),
        ]
        # The arguments are predicate, zOrderBy, auto, clusterBy and isFull.
        optimize = getattr(self._delta, "DeltaOperations$Optimize")(
            self._seq([]), self._seq([]), False, self._java.scala.Option.empty(), False
        )
        self._transaction.commit(self._seq(actions), optimize)

    def commit_redaction(
        self, old: Sequence[AddAction], new: Sequence[AddAction], versions: Mapping[str, int]
    ) -> None:
        """Replace the `old` files with `new` ones that have other rows, and set the transaction `versions` by application.

        The commit does not repeat the statistics of the old files, which may quote the changed values.
        """
        now_ms = time.time_ns() // 1_000_000
        transactions = (
            {"appId": name, "version": each, "lastUpdated": now_ms} for name, each in versions.items()
        )
        actions = [
            *(self._java_action(file.fields) for file in new),
            *(
                self._java_action({**file.fields, "stats": None}).removeWithTimestamp(now_ms, True)
                for file in old
            ),
            *(self._delta.actions.Action.fromJson(json.dumps({"txn": each})) for each in transactions),
        ]
        manual_update = getattr(getattr(self._delta, "DeltaOperations$ManualUpdate$"), "MODULE$")
        self._transaction.commit(self._seq(actions), manual_update)

    def _parsed(self, actions: Any) -> list[AddAction]:
        text = self._delta.util.JsonUtils.mapper().writeValueAsString(actions)
        return [AddAction(fields) for fields in json.loads(text)]

    def _java_action(self, fields: Mapping[str, Any]) -> Any:
        return self._delta.actions.Action.fromJson(json.dumps({"add": fields}))

    def _seq(self, values: list[Any]) -> Any:
        return self._java.PythonUtils.toSeq(values)


def _base_name(path: str) -> str:
    return unquote(path).rpartition("/")[2]


def _row_count(files: Sequence[AddAction]) -> int | None:
    """Sum the files' row counts, or return None if one has no statistics."""
    if any("numRecords" not in file.stats for file in files):
        return None
    return sum(int(file.stats["numRecords"]) for file in files)
