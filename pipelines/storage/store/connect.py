"""Read Delta tables over Spark Connect, which offers SQL and DataFrames but no access to the JVM."""

from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_log import history_expired
from commitlake.pipelines.engine.spark_internals.delta_snapshot import STRICT_READ
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.store.sql_text import delta_table

# This setting makes `versionAsOf` fail for a superseded version that is older than the table's
# deletedFileRetentionDuration, even if all of its files exist.
TIME_TRAVEL_LIMIT = "spark.databricks.delta.vacuum.enforceTimeTravelWithinDeletedFileRetentionDuration"
_BEYOND_LIMIT = "DELTA_UNSUPPORTED_TIME_TRAVEL_BEYOND_DELETED_FILE_RETENTION_DURATION"

_NO_TABLE = (
    "PATH_NOT_FOUND",
    "DELTA_PATH_DOES_NOT_EXIST",
    "DELTA_MISSING_DELTA_TABLE",
    "DELTA_TABLE_NOT_FOUND",
)


def is_connect(spark: SparkSession) -> bool:
    """Return whether this is a Spark Connect session, without importing that package's optional dependencies."""
    return type(spark).__module__.startswith("pyspark.sql.connect")


class ConnectTable:
    """Read-only access to one Delta table."""

    def __init__(self, spark: SparkSession, path: str) -> None:
        self._spark, self._path = spark, path

    def exists(self) -> bool:
        try:
            return bool(self._spark.read.format("delta").load(self._path).columns)
        except AnalysisException as failure:
            if failure.getCondition() not in _NO_TABLE:
                raise
            return False

    def table_property(self, name: str) -> str | None:
        rows = self._spark.sql(f"SHOW TBLPROPERTIES {delta_table(self._path)}").collect()
        return next((str(row.value) for row in rows if row.key == name), None)

    def first_commit_ms(self) -> int:
        """Return the time of the oldest retained commit in epoch milliseconds."""
        return int(self._history().agg(F.min("commit_ms")).collect()[0][0])

    def read(self, as_of_ms: int | None) -> DataFrame:
        """Return the latest rows, or those at a past time.

        Raises:
            BadInput: If the session skips unreadable files. Delta ignores the read options that would override that.
                Also if the session forbids time travel that far back.
        """
        for option in STRICT_READ:
            if str(self._spark.conf.get(f"spark.sql.files.{option}")).lower() == "true":
                raise BadInput(
                    f"spark.sql.files.{option} is true, which could drop messages silently. Set it to false to read a "
                    "store over Spark Connect.",
                    code="UNSAFE_SESSION_SETTING",
                )
        reader = self._spark.read.format("delta")
        if as_of_ms is None:
            return reader.load(self._path)
        version = self._version_at(as_of_ms)
        try:
            rows = reader.option("versionAsOf", version).load(self._path)
            rows.schema  # noqa: B018  # the server resolves the version only when it analyzes the plan
        except AnalysisException as failure:
            if _BEYOND_LIMIT not in str(failure):
                raise
            raise BadInput(
                f"as_of needs version {version} of {self._path}, which is older than this session's time travel limit. "
                f"Set {TIME_TRAVEL_LIMIT} to false; the read then fails only if VACUUM has deleted its files.",
                code="AS_OF_TOO_EARLY",
            ) from failure
        return rows

    def _version_at(self, timestamp_ms: int) -> int:
        committed = F.when(F.col("commit_ms") <= timestamp_ms, F.col("version"))
        version, oldest, oldest_ms = (
            self._history().agg(F.max(committed), F.min("version"), F.min("commit_ms")).collect()[0]
        )
        if version is None and oldest > 0:
            raise history_expired(self._path, timestamp_ms, oldest_ms)
        return int(version or 0)

    def _history(self) -> DataFrame:
        history = self._spark.sql(f"DESCRIBE HISTORY {delta_table(self._path)}")
        return history.select("version", F.unix_millis("timestamp").alias("commit_ms"))
