"""Reject tables whose Delta `txnVersion` can expire, because it numbers the appends and detects concurrent writers."""

from commitlake.pipelines.engine.spark_internals.delta_snapshot import TRANSACTION_RETENTION, DeltaSnapshot
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.schemas import COMMITLOG, Table


def expect_no_retention(path: str, version: DeltaSnapshot) -> None:
    """Raise StoreError if the table is configured to expire transaction versions."""
    if version.table_property(TRANSACTION_RETENTION) is not None:
        raise StoreError(
            f"{path} has the property {TRANSACTION_RETENTION}, which expires the transaction versions that prevent "
            f"duplicate writes. Remove it in Spark SQL: `ALTER TABLE {delta_table(path)} UNSET TBLPROPERTIES "
            f"('{TRANSACTION_RETENTION}')`.",
            code="TRANSACTION_RETENTION_SET",
        )


def expect_not_expired(table: Table, path: str, version: DeltaSnapshot) -> None:
    """For a table with no Delta `txnVersion`, raise StoreError if the version may have been lost rather than never set.

    That is the case if the table is configured to expire transaction versions, or is a commit log that has rows.
    """
    expect_no_retention(path, version)
    if table is COMMITLOG and version.file_count:
        raise StoreError(
            f"{path} has rows but no Delta transaction version, so new appends would reuse sequence numbers. The table "
            f"was written by another tool, or {TRANSACTION_RETENTION} expired the version. To restore the version, append "
            "an empty DataFrame with the options txnAppId=commitlog and txnVersion=N, where N is the highest append_seq "
            "in the tables commitlog, queue_bounds, cuts and progress.",
            code="TRANSACTION_VERSION_LOST",
        )
