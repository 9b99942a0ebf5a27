"""Commit added files, removed files, a new schema and several transaction versions to a Delta table atomically.

Delta's public writers set one transaction version, which can only grow, and choose their own snapshot. They also write and
commit in one call, so a lock around the commit would be held for the whole write.
"""

import json
import time
from collections.abc import Mapping, Sequence

from pyspark.sql import SparkSession
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.spark_internals.delta_log import DeltaSnapshot, TableLog
from commitlake.pipelines.engine.spark_internals.delta_rewrite import AddAction, RewriteTransaction


class TableTransaction(RewriteTransaction):
    """One atomic change of a table's rows, based on its latest version. The table need not exist yet.

    Attributes:
        base: The version that the change is based on.
    """

    def __init__(self, spark: SparkSession, table: TableLog) -> None:
        super().__init__(spark, table)
        self.base = DeltaSnapshot(table, self._transaction.snapshot())

    def set_metadata(
        self, schema: StructType, partition_by: Sequence[str], properties: Mapping[str, str]
    ) -> None:
        """Set the schema and partitioning, and add properties. Call it at most once, before `write`."""
        metadata = json.loads(self._transaction.metadata().json())["metaData"]
        metadata |= {
            "schemaString": schema.json(),
            "partitionColumns": list(partition_by),
            "configuration": {**metadata.get("configuration", {}), **properties},
            "createdTime": metadata.get("createdTime") or time.time_ns() // 1_000_000,
        }
        action = self._delta.actions.Action.fromJson(json.dumps({"metaData": metadata}))
        self._transaction.updateMetadata(action, True)  # ignores the session's default table properties

    def commit_change(
        self,
        removed: Sequence[AddAction],
        added: Sequence[AddAction],
        versions: Mapping[str, int],
        token: str,
    ) -> None:
        """Commit the files and the transaction `versions`, keyed by application id, with `token` as user metadata.

        The commit conflicts with a concurrent one that set any of these application ids, removed one of the same files or
        changed the metadata.
        """
        now_ms, some = time.time_ns() // 1_000_000, self._java.scala.Some
        for app_id in versions:
            self._transaction.txnVersion(app_id)  # adds the id to the transaction's read set
        actions = [
            *(
                self._delta.actions.Action.fromJson(
                    json.dumps({"txn": {"appId": app_id, "version": version, "lastUpdated": now_ms}})
                )
                for app_id, version in versions.items()
            ),
            *(self._java_action(file.fields) for file in added),
            *(self._java_action(file.fields).removeWithTimestamp(now_ms, True) for file in removed),
        ]
        modes = self._java.org.apache.spark.sql.streaming.OutputMode
        is_whole = len(removed) == self.base.file_count if self.base.exists else True
        mode = modes.Complete() if is_whole else modes.Update() if removed else modes.Append()
        # The operation that Delta's own streaming sink records. The arguments are mode, query id, epoch and user metadata.
        operation = getattr(self._delta, "DeltaOperations$StreamingUpdate")(
            mode, "commitlake", self.base.version + 1, some(token)
        )
        self._transaction.commit(self._seq(actions), operation)


def foreign_operations(version: DeltaSnapshot, own_app_id: str, since_app_id: str) -> list[str]:
    """Name the operations that changed rows without setting `own_app_id`, since the last commit that set `since_app_id`."""
    operations = []
    for commit in version._commits_after(-1):
        if commit.transaction_version(since_app_id) is not None:
            break
        if commit.changes_rows and commit.transaction_version(own_app_id) is None:
            operations.append(commit.info.operation or "a commit")
    return operations
