"""Read a target's state, and change it with optimistic concurrency control.

A target describes itself: table properties hold its definition and the store that owns it, and Delta transaction versions
hold its position. Rows and position are therefore committed atomically, and both survive compaction and log cleanup.
Every commit also increments one transaction version, so any two changes based on the same state conflict.
"""

import uuid
from collections.abc import Callable, Sequence
from dataclasses import asdict, fields
from functools import cached_property
from typing import TypeVar
from urllib.parse import unquote

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType
from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_random_exponential

from commitlake.pipelines.engine.spark_internals.conflicts import is_conflict
from commitlake.pipelines.engine.spark_internals.delta_log import DeltaSnapshot, TableLog
from commitlake.pipelines.engine.spark_internals.delta_rewrite import AddAction
from commitlake.pipelines.engine.spark_internals.delta_transaction import TableTransaction, foreign_operations
from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.reading.materialize.columns import OFFSET, VERSION
from commitlake.pipelines.reading.materialize.definition import Definition
from commitlake.pipelines.reading.materialize.position import Position
from commitlake.pipelines.reading.materialize.rows import named_columns, target_session
from commitlake.pipelines.storage.store.commit import ATTEMPTS, LONGEST_PAUSE_SECONDS
from commitlake.pipelines.storage.store.commit_safety import expect_safe_commits
from commitlake.pipelines.storage.store.format_version import FORMAT_VERSION
from commitlake.pipelines.storage.store.lock import is_same_directory, under_lock
from commitlake.pipelines.storage.store.s3 import enable_s3
from commitlake.pipelines.storage.store.tables import CHECKPOINTS, PLAIN_DELTA
from commitlake.pipelines.storage.store.transaction_versions import expect_no_retention
from commitlake.pipelines.uris import literal_path

T = TypeVar("T")

DEFINITION_PROPERTY, OWNER_PROPERTY = "commitlake.definition", "commitlake.store"
# Delta application ids. Each field of Position has one, such as `commitlake.offset`.
APP_PREFIX = "commitlake."
SEQUENCE = f"{APP_PREFIX}sequence"
# The column that `with_file_names` adds.
FILE = "_commitlake_file"


class Target:
    """One version of a target, by default the latest. There may be no table at `uri`, or a foreign one."""

    def __init__(self, spark: SparkSession, uri: str, version: DeltaSnapshot | None = None) -> None:
        enable_s3(spark, uri)
        self.spark, self.uri = spark, uri
        self.log = TableLog(spark, uri)
        self.version = version or self.log.update()

    @cached_property
    def definition(self) -> Definition | None:
        """The stored definition, or None if `materialize` did not create a table here."""
        text = self.version.table_property(DEFINITION_PROPERTY) if self.version.exists else None
        return None if text is None else Definition.from_json(text)

    @property
    def topic(self) -> str | None:
        return None if self.definition is None else self.definition.topic

    @property
    def owner(self) -> str | None:
        """The URI of the store that may write the target."""
        return self.version.table_property(OWNER_PROPERTY) if self.version.exists else None

    def belongs_to(self, store_uri: str) -> bool:
        return self.owner is not None and is_same_directory(self.owner, store_uri)

    @cached_property
    def position(self) -> Position:
        stored = {
            field.name: self.version.transaction_version(APP_PREFIX + field.name)
            for field in fields(Position)
        }
        return Position() if stored["offset"] < 0 else Position(**stored)

    @cached_property
    def rows(self) -> DataFrame:
        return self.version.read(self.spark)

    def foreign_changes(self) -> list[str]:
        """Name the operations by which other tools have changed rows since the last refresh. Deleting rows is allowed."""
        operations = foreign_operations(self.version, SEQUENCE, f"{APP_PREFIX}offset")
        return [name for name in operations if name != "DELETE"]


class TargetChange:
    """An uncommitted change of a target. Its files stay invisible until `commit`.

    Attributes:
        spark: The session in which to build the rows.
        target: The version that the change is based on.
    """

    def __init__(self, spark: SparkSession, uri: str) -> None:
        self.spark = spark
        self._transaction = TableTransaction(spark, TableLog(spark, uri))
        self.target = Target(spark, uri, self._transaction.base)
        self._added: list[AddAction] = []
        self._removed: list[AddAction] = []

    def files(self) -> list[AddAction]:
        """List the data files that the target had when the change began."""
        return self._transaction.files()

    def read(self, files: Sequence[AddAction]) -> DataFrame:
        """Return the rows of some of `files()`."""
        make_active(self.spark)
        return self._transaction.read(self.spark, files)

    def define(self, definition: Definition, owner: str, schema: StructType) -> None:
        """Set the definition, owner and schema. Call it before `add`."""
        # Statistics of body fields would keep their values in the Delta log after an erasure.
        statistics = [OFFSET, *([VERSION] if definition.upsert_key else [])]
        properties = {
            **({} if self.target.version.exists else PLAIN_DELTA | CHECKPOINTS),
            "delta.dataSkippingStatsColumns": ",".join(statistics),
            DEFINITION_PROPERTY: definition.to_json(),
            OWNER_PROPERTY: owner,
        }
        partitions = named_columns(schema, "--partition-by", definition.partition_columns)
        self._transaction.set_metadata(schema, partitions, properties)

    def add(self, rows: DataFrame) -> list[AddAction]:
        """Write rows to new data files, and return those."""
        make_active(self.spark)
        files = self._transaction.write(rows)
        self._added += files
        return files

    def read_added(self, files: Sequence[AddAction], columns: StructType) -> DataFrame:
        """Read some columns, other than partition columns, of files that `add` has returned."""
        paths = [literal_path(self._path_of(file)) for file in files]
        return self.spark.read.schema(columns).parquet(*paths)

    def _path_of(self, file: AddAction) -> str:
        return f"{self.target.uri}/{unquote(file.fields['path'])}"

    def remove(self, files: Sequence[AddAction]) -> None:
        self._removed += files

    def commit(self, position: Position | None = None) -> None:
        """Commit the change, with a new position if one is given.

        Raises:
            CommitConflictError: If another writer committed first. The written files have then been deleted.
        """
        target, token = self.target, str(uuid.uuid4())
        if target.version.exists:
            expect_no_retention(target.uri, target.version)
        expect_safe_commits(self.spark, target.uri, FORMAT_VERSION)
        versions = {SEQUENCE: target.version.transaction_version(SEQUENCE) + 1}
        if position is not None:
            versions |= {APP_PREFIX + name: value for name, value in asdict(position).items()}
        try:
            under_lock(
                self.spark,
                target.uri,
                lambda: self._transaction.commit_change(self._removed, self._added, versions, token),
            )
        except Exception as failure:
            # The JVM may have committed before the failure, so check the Delta log.
            if any(commit.token == token for commit in target.log.commits_since(target.version.version)):
                return
            if not is_conflict(failure):
                raise
            self._delete_added()
            raise CommitConflictError(
                f"Another writer committed to {target.uri} first. It is safe to retry."
            ) from failure

    def _delete_added(self) -> None:
        """Delete uncommitted files now instead of leaving them to VACUUM, because they may hold erased messages."""
        for file in self._added:
            path, files = hadoop_path(self.spark, self._path_of(file))
            files.delete(path, False)


def change_target(spark: SparkSession, uri: str, apply: Callable[[TargetChange], T]) -> T:
    """Call `apply` with a change based on the target's latest version, and again after each conflict."""
    enable_s3(spark, uri)
    session = target_session(spark)
    retrying = Retrying(
        retry=retry_if_exception_type(CommitConflictError),
        stop=stop_after_attempt(ATTEMPTS),
        wait=wait_random_exponential(multiplier=0.1, max=LONGEST_PAUSE_SECONDS),
        reraise=True,
    )
    try:
        return retrying(lambda: apply(TargetChange(session, uri)))
    finally:
        make_active(spark)


def with_file_names(rows: DataFrame) -> DataFrame:
    """Add the name of each row's data file, without its directory, as the column FILE."""
    return rows.withColumn(FILE, F.substring_index(F.input_file_name(), "/", -1))


def files_named(files: Sequence[AddAction], rows: DataFrame) -> list[AddAction]:
    """Return those of `files` that the column FILE of `rows` names."""
    names = {row[FILE] for row in rows.select(FILE).distinct().collect()}  # one row per file
    return [file for file in files if file.fields["path"].rpartition("/")[2] in names]


def row_count(files: Sequence[AddAction]) -> int:
    return sum(int(file.stats["numRecords"]) for file in files)
