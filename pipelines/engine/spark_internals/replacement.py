"""Overwrite a small table, or some of its partitions, directly through a Delta transaction.

Delta's writer queries the table's log for the files to remove, which takes at least half of such a commit. This fast path
takes them from the version checksum.
"""

import json
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.spark_internals.jvm import java_session, jvm
from commitlake.pipelines.engine.spark_internals.snapshot_state import has_known_layout
from commitlake.pipelines.errors import StoreError


@dataclass(frozen=True)
class ReplacementScope:
    """The rows that an overwrite removes.

    Attributes:
        partitions: The overwritten values of each partition column. Empty for the whole table.
        where: The equivalent SQL predicate, `true` for the whole table.
    """

    partitions: Mapping[str, Sequence[str]]
    where: str

    def covers(self, partition: Mapping[str, str | None]) -> bool:
        """Return whether the partition with these column values is overwritten."""
        return all(partition[column] in values for column, values in self.partitions.items())


def replace_rows(
    snapshot: Any,
    replaced: ReplacementScope,
    files: Iterable[Any],
    rows: DataFrame,
    metadata: str,
    number: tuple[str, int],
) -> bool:
    """Overwrite rows atomically. Return False, writing nothing, if the caller must use Delta's writer instead.

    Unlike WriteIntoDelta, this never changes the schema, does not report `numRemovedFiles`, and keeps the statistics of
    removed files in the log.

    Args:
        snapshot: The Delta Snapshot to overwrite. The commit conflicts if a later version changed the overwritten rows,
            the schema or the table properties.
        replaced: The rows to remove.
        files: The snapshot's AddFile actions for those rows.
        rows: The new rows.
        metadata: The commit's user metadata.
        number: The application id and transaction version. If that version is already used, nothing is committed and
            the result is still True; the caller verifies its commit afterwards.

    Raises:
        StoreError: If a new row is outside the overwritten partitions.
    """
    spark, java = rows.sparkSession, jvm(rows.sparkSession)
    if not has_known_layout(java) or rows._jdf.schema().catalogString() != snapshot.schema().catalogString():
        return False
    none, some, as_java, to_seq = (
        java.scala.Option.empty(),
        java.scala.Some,
        java.scala.jdk.javaapi.CollectionConverters.asJava,
        java.PythonUtils.toSeq,
    )
    transaction = snapshot.deltaLog().startTransaction(none, some(snapshot))
    if not replaced.partitions:
        transaction.readWholeTable()
    else:
        predicate = java_session(spark).sessionState().sqlParser().parseExpression(replaced.where)
        transaction.trackReadPredicates(to_seq(java.java.util.List.of(predicate)), True, True)
    if transaction.txnVersion(number[0]) >= number[1]:
        return True
    numbered = java.org.apache.spark.sql.delta.actions.SetTransaction(
        *number, some(time.time_ns() // 1_000_000)
    )
    actions = java.java.util.ArrayList([numbered])
    written = as_java(transaction.writeFiles(rows._jdf, none))
    _expect_covered(java, written, replaced)
    actions.addAll(written)
    for file in files:
        actions.add(file.remove())
    operation = getattr(java.org.apache.spark.sql.delta, "DeltaOperations$Write")(
        java.org.apache.spark.sql.SaveMode.Overwrite,
        some(to_seq(java.java.util.List.of())),
        some(replaced.where) if replaced.partitions else none,
        some(metadata),
        *[none] * 5,
    )
    transaction.commit(to_seq(actions), operation)
    return True


def _expect_covered(java: Any, written: Any, replaced: ReplacementScope) -> None:
    """Reject files written outside the overwritten partitions, where they would duplicate existing rows."""
    if not replaced.partitions:
        return
    mapper = java.org.apache.spark.sql.delta.util.JsonUtils.mapper()
    outside = [
        file["partitionValues"]
        for file in json.loads(mapper.writeValueAsString(written))
        if not replaced.covers(file["partitionValues"])
    ]
    if outside:
        raise StoreError(
            f"An overwrite limited to {replaced.where} contained rows of partition {outside[0]}, outside that limit. "
            "Nothing was committed. Please report this bug with the output of --debug.",
            code="INTERNAL_ERROR",
        )
