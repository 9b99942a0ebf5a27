"""Delete the rows of particular messages from a target."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.reading.materialize.columns import OFFSET
from commitlake.pipelines.reading.materialize.refresh import RefreshRequest, requested_definition
from commitlake.pipelines.reading.materialize.target import (
    TargetChange,
    change_target,
    files_named,
    row_count,
    with_file_names,
)
from commitlake.pipelines.storage.store.store import StoreTables


def delete_messages(store: StoreTables, uri: str, offsets: DataFrame) -> int:
    """Delete the rows derived from the messages at `offsets`, which has the column `physical_offset`. Return their number.

    Change the log first. This commits even if no row matches, so a concurrent refresh that has read the log before that
    change conflicts and starts again. The replaced data files remain until they are vacuumed.

    Raises:
        BadInput: If there is no target at `uri`, or it belongs to another store.
    """
    store.expect_now()

    def delete(change: TargetChange) -> int:
        requested_definition(change.target, store.uri, RefreshRequest())
        unwanted = moved(offsets, change.spark).select(F.col("physical_offset").alias(OFFSET))
        matches = with_file_names(change.target.rows).join(unwanted, OFFSET, "left_semi")
        touched, deleted = files_named(change.files(), matches), 0
        if touched:
            rows = change.read(touched)
            deleted = rows.count() - row_count(change.add(rows.join(unwanted, OFFSET, "left_anti")))
            change.remove(touched)
        change.commit()
        return deleted

    return change_target(store.spark, uri, delete)
