"""Read a target's state, and change it with optimistic concurrency control.

A target describes itself: table properties hold its definition and the store that owns it, and Delta transaction versions
hold its position. Rows and position are therefore committed atomically, and both survive compaction and log cleanup.
Every commit also increments one transaction version, so any two changes based on the same state conflict.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from functools import cached_property

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.query_size import QuerySize, session_for
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_schemas import physical_schema, with_mapping_of
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.delta_transaction import (
    DataFiles,
    Operation,
    TableChange,
    changed_metadata,
)
from commitlake.pipelines.engine.spark_internals.sessions import make_active, moved
from commitlake.pipelines.errors import CommitConflictError, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.change_data import changed_rows, has_change_data
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION, named_columns
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.deletion_vectors import (
    COPIES_DIRECTORY,
    ENDING_PROPERTY,
    VECTORS_PROPERTY,
    ended_vector_files,
    vector_files,
    with_last_uses,
    write_vectors,
)
from commitlake.pipelines.lake.targets.foreign_changes import (
    changes_since_refresh,
    first_lost_version,
    has_hidden_rows,
    record_lost_commit,
)
from commitlake.pipelines.lake.targets.foreign_damage import APP_PREFIX as APP_PREFIX
from commitlake.pipelines.lake.targets.foreign_damage import SEQUENCE, commit_repair, find_repair
from commitlake.pipelines.lake.targets.position import Position
from commitlake.pipelines.lake.targets.replaced import Replaced, displaced_bytes
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.storage.store.commit_safety import expect_safe_commits
from commitlake.pipelines.storage.store.lock import is_same_directory, under_lock
from commitlake.pipelines.storage.store.old_files import delete_files
from commitlake.pipelines.storage.store.retries import retry_conflicts
from commitlake.pipelines.storage.store.s3 import enable_s3
from commitlake.pipelines.storage.store.table_commit import commit_change
from commitlake.pipelines.storage.store.tables import CHECKPOINTS, PLAIN_DELTA
from commitlake.pipelines.storage.store.transaction_versions import expect_no_retention
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.uris import literal_path

DEFINITION_PROPERTY, OWNER_PROPERTY = "commitlake.definition", "commitlake.store"
_ERASURE_PREFIX, _UNSEARCHED = f"{APP_PREFIX}erasures.", f"{APP_PREFIX}unsearched_ms"
# Set in a feed's table once an erasure has deleted rows, which later messages may still change.
HAS_ERASED_ROWS = f"{APP_PREFIX}has_erased_rows"
# The column that `with_file_names` adds.
FILE = "_commitlake_file"
# Spark then neither splits a data file nor combines several.
_ONE_TASK_PER_FILE = dict.fromkeys(
    ("spark.sql.files.maxPartitionBytes", "spark.sql.files.openCostInBytes"), "1g"
)


@dataclass(frozen=True)
class ErasureMark:
    """The erasures that a target has applied. The defaults are those of a target that has no mark.

    Attributes:
        through_ms: The system time of the last of them.
        digest: A hash of their ids, which reveals a store that has other erasures up to that time.
        unchecked: 1 if the target's owner or log has changed since the mark was compared with the store's erasures.
    """

    through_ms: int = -1
    digest: int = -1
    unchecked: int = -1

    @property
    def is_unchecked(self) -> bool:
        return self.unchecked > 0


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
        return None if text is None else Definition.from_json(text, self.uri)

    @property
    def topic(self) -> str | None:
        return None if self.definition is None else self.definition.topic

    @property
    def topics(self) -> tuple[str, ...]:
        """Its topic or, for a change feed and its tables, all of them."""
        return () if self.definition is None else self.definition.topics

    @property
    def is_keyed(self) -> bool:
        return self.definition is not None and self.definition.is_keyed

    @cached_property
    def files(self) -> list[AddAction]:
        return [] if self.version.is_empty else self.version.all_files()

    @property
    def size_bytes(self) -> int:
        return sum(file.size for file in self.files)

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

    def position_history(self) -> Iterator[Position]:
        """Yield the offset and fingerprint of each position in the Delta log, newest first."""
        for commit in self.version.commits_after(-1):
            offset, fingerprint = (
                commit.transaction_version(APP_PREFIX + name) for name in ("offset", "fingerprint")
            )
            if offset is not None and fingerprint is not None:
                yield Position(offset, fingerprint)

    @property
    def has_erased_rows(self) -> bool:
        return self.version.exists and self.version.transaction_version(HAS_ERASED_ROWS) > 0

    @cached_property
    def erasure_mark(self) -> ErasureMark:
        names = (_ERASURE_PREFIX + field.name for field in fields(ErasureMark))
        return ErasureMark(*map(self.version.transaction_version, names))

    @property
    def unsearched_ms(self) -> int:
        """The system time up to which replaced files may hold erased data that no offset identifies, or -1."""
        return self.version.transaction_version(_UNSEARCHED)

    @cached_property
    def rows(self) -> DataFrame:
        return self.version.read(self.spark)

    def foreign_changes(self) -> list[str]:
        """Name the changes since the last refresh that need a rebuild, newest first. Other tools may delete rows."""
        return changes_since_refresh(self.log, self.version)


class TargetChange:
    """An uncommitted change of a target. Its files stay invisible until `commit`.

    Attributes:
        spark: The session that reads and writes the rows.
        target: The version that the change is based on.
        versions: Further transaction versions to commit, by application id.
        committed_ms: The system time of its commit.
    """

    def __init__(self, spark: SparkSession, uri: str) -> None:
        self.spark = spark
        make_active(spark)
        self.target, self._lost_files = _repaired(_open_for_change(spark, uri))
        self.versions: dict[str, int] = {}
        self._files = DataFiles(spark, self.target.version)
        self._added: list[AddAction] = []
        self._removed: list[AddAction] = []
        self._marked: list[AddAction] = []
        self._defined: Definition | None = None
        self._is_unsearched = False
        self.committed_ms = 0

    @property
    def definition(self) -> Definition | None:
        """The definition that the target has after the change."""
        return self._defined or self.target.definition

    @property
    def removes_files(self) -> bool:
        return bool(self._removed)

    def set_size(self, size: QuerySize) -> None:
        """Choose the session of the reads and writes that follow. `target.rows` keeps its own."""
        self.spark = session_for(self.target.spark, size)

    def files(self) -> list[AddAction]:
        """List the data files that the target had when the change began."""
        return self.target.files

    def resulting_files(self) -> list[AddAction]:
        """List the data files that the target has after the change."""
        removed = {file.name for file in self._removed}
        return [*(file for file in self.files() if file.name not in removed), *self._marked, *self._added]

    def read(self, files: Sequence[AddAction], session: SparkSession | None = None) -> DataFrame:
        """Return the rows of some of `files()`, optionally in another session."""
        _expect_no_lost_files(self.target.uri, self._lost_files)
        make_active(session or self.spark)  # the scan keeps the settings of the active session
        try:
            return self._files.read(session or self.spark, files)
        finally:
            make_active(self.spark)

    def read_each(self, files: Sequence[AddAction]) -> DataFrame:
        """Like `read`, with one partition per file."""
        return moved(
            self.read(files, session_for(self.spark, QuerySize.LARGE, _ONE_TASK_PER_FILE)), self.spark
        )

    def define(
        self, definition: Definition, owner: str, schema: StructType, more: Mapping[str, str] | None = None
    ) -> None:
        """Set the definition, owner, schema and `more` properties. Call it before `add`."""
        # Statistics of body fields would keep their values in the Delta log after an erasure.
        statistics = [OFFSET, *([VERSION] if definition.upsert_key and not definition.changes else [])]
        properties: dict[str, str | None] = {
            **({} if self.target.version.exists else PLAIN_DELTA | CHECKPOINTS),
            "delta.dataSkippingStatsColumns": ",".join(statistics),
            DEFINITION_PROPERTY: definition.to_json(),
            OWNER_PROPERTY: owner,
            **(more or {}),
        }
        if definition.deletion_vectors:
            properties |= {VECTORS_PROPERTY: "true", "delta.feature.deletionVectors": "supported"}
            properties[ENDING_PROPERTY] = None
        elif self.target.definition is not None and self.target.definition.deletion_vectors:
            properties[ENDING_PROPERTY] = "true"
        self._defined = definition
        partitions = named_columns(schema, "--partition-by", definition.partition_columns)
        self._files.set_metadata(changed_metadata(self.target.version, properties, schema, partitions))

    def add(self, rows: DataFrame, tags: Mapping[str, str] | None = None) -> list[AddAction]:
        """Write rows to new data files, and return those."""
        self._expect_readable_rows()
        make_active(self.spark)
        written = self._files.write(moved(rows, self.spark))
        files = [file.updated(tags=tags) if tags else file for file in written]
        self._added += files
        return files

    def read_added(self, files: Sequence[AddAction], columns: StructType) -> DataFrame:
        """Read some columns, other than partition columns, of files that `add` has returned."""
        paths = [literal_path(f"{self.target.uri}/{file.name}") for file in files]
        if not self.target.version.has_column_mapping:
            return self.spark.read.schema(columns).parquet(*paths)
        metadata = self._files.metadata or self.target.version.metadata
        stored = with_mapping_of(StructType.fromJson(json.loads(metadata["schemaString"])), columns)
        return self.spark.read.schema(physical_schema(stored)).parquet(*paths).toDF(*columns.names)

    def count_texts(self, column: str, before: int | None = None) -> int:
        """Count the rows that have a value in a STRING column after the change. It must not be a partition column.

        Args:
            before: The count before the change. With it, only the files that the change touches are read.
        """
        has_text, added = F.col(column).isNotNull(), set(self._added)

        def stored(files: Sequence[AddAction]) -> int:
            may_have_texts = files and before != 0 and column in self.target.rows.columns
            return self.read(files).where(has_text).count() if may_have_texts else 0

        if before is None:
            count = stored([file for file in self.resulting_files() if file not in added])
        else:
            count = before - stored(self._removed) + stored(self._marked)
        if added:
            count += self.read_added(self._added, StructType().add(column, "string")).where(has_text).count()
        return count

    def remove(self, files: Sequence[AddAction]) -> None:
        self._removed += files

    def mark_rows(self, positions: Mapping[AddAction, Sequence[int]]) -> None:
        """Delete rows of some of `files()` by their positions, with deletion vectors."""
        self._marked += write_vectors(self.spark, self.target.uri, positions)
        self._removed += positions

    def set_erasure_mark(self, mark: ErasureMark) -> None:
        self.versions |= {_ERASURE_PREFIX + name: value for name, value in asdict(mark).items() if value >= 0}

    def mark_unchecked(self, mark: ErasureMark | None = None) -> None:
        """Flag the target's erasure mark, or that of the table whose rows it takes, for comparison with the store's."""
        self.set_erasure_mark(replace(mark or self.target.erasure_mark, unchecked=1))

    def mark_diverged(self) -> None:
        """Record that its files hold messages of another log, which even complete erasures must purge."""
        self.mark_unsearched()
        self.mark_unchecked(replace(self.target.erasure_mark, digest=0))

    def mark_unsearched(self) -> None:
        """Make the completion of an erasure delete every file that this change or an earlier one has replaced."""
        self._is_unsearched = True

    def commit(self, position: Position | None = None, operation: Operation = "refresh") -> None:
        """Commit the change, with a new position if one is given.

        Raises:
            CommitConflictError: If another writer committed first. The written files have then been deleted.
        """
        self._expect_readable_rows()
        target = self.target
        if target.version.exists:
            expect_no_retention(target.uri, target.version)
        expect_safe_commits(self.spark, target.uri)
        change_data = None if operation == "compact" else self._write_change_data()
        now_ms = self.committed_ms = system_time_ms()
        versions = self.versions | {SEQUENCE: target.version.transaction_version(SEQUENCE) + 1}
        if self._is_unsearched:
            versions[_UNSEARCHED] = now_ms
        if position is not None:
            versions |= {APP_PREFIX + name: value for name, value in asdict(position).items()}
        # Another engine's statistics may quote values that are erased later.
        removed = [file.updated(stats=None, tags=None) for file in self._removed]
        if removed and self.definition is not None and self.definition.is_keyed:
            size_bytes, number = displaced_bytes(removed, self._marked), target.version.version + 1
            size_bytes += sum(file.size for file in change_data or ())  # they are deleted together
            versions |= Replaced.of(target.version).adding(
                size_bytes, len(removed), number, now_ms, operation == "compact"
            )
        if any(file.fields.get("deletionVector") for file in removed):
            removed = with_last_uses(removed, self.resulting_files())
        change = TableChange(
            target.version,
            "compact" if change_data == [] else operation,  # no row differs
            self._added,
            removed,
            versions,
            self._files.metadata,
            now_ms,
            self._marked,
            change_data or (),
            vector_files(self._marked),
            self._files.begun_ms,
        )
        under_lock(
            self.spark,
            target.uri,
            lambda: commit_change(
                TableLog(self.spark, target.uri), change, check=self._expect_no_foreign_change
            ),
        )
        with suppress(Exception):  # `maintain` deletes the copies that are left
            delete_files(self.spark, f"{target.uri}/{COPIES_DIRECTORY}", ended_vector_files(removed))

    def _write_change_data(self) -> list[AddAction] | None:
        """Write the changed rows for Delta's change data feed. None if that is off, or takes them from the data files."""
        base, metadata, definition = self.target.version, self._files.metadata, self.definition
        if not self._removed or not has_change_data(base):
            return None
        if metadata and any(
            metadata[name] != base.metadata[name] for name in ("schemaString", "partitionColumns")
        ):
            return None  # old and new rows cannot be compared
        before, after = self.read(self._removed), self.read([*self._added, *self._marked])
        return self._files.write(changed_rows(before, after, definition.upsert_key if definition else ()))

    def _expect_no_foreign_change(self, newest: DeltaSnapshot) -> None:
        """Raise CommitConflictError if another tool has meanwhile done something that this commit would hide."""
        if {*changes_since_refresh(self.target.log, newest)} - {*self.target.foreign_changes()}:
            raise CommitConflictError(f"Another tool changed {self.target.uri}.")

    def _expect_readable_rows(self) -> None:
        _expect_no_lost_files(self.target.uri, self._lost_files)
        if has_hidden_rows(self.target.version):
            raise StoreError(
                f"Earlier rows of {self.target.uri} read as NULL, because release 0.4 changed its schema after another "
                "tool had enabled column mapping. Move the directory away, where its old versions still have those rows "
                "but are not erased. Then run `materialize` with its options and --rebuild, which starts a new table.",
                code="TARGET_MODIFIED",
            )


def _open_for_change(spark: SparkSession, uri: str) -> Target:
    """Open a target's latest version. The loss of a commit is recorded first, because the next commit would hide it."""

    def lost_version(target: Target) -> int | None:
        is_foreign = target.version.exists and target.definition is None
        return None if is_foreign else first_lost_version(target.log, target.version)

    def record_loss() -> None:
        current = Target(spark, uri)
        if (lost := lost_version(current)) is not None:
            expect_safe_commits(spark, uri)
            record_lost_commit(current.log, current.version, lost)

    target = Target(spark, uri)
    if lost_version(target) is None:
        return target
    under_lock(spark, uri, record_loss)
    return Target(spark, uri)


def intact_target(spark: SparkSession, uri: str) -> Target:
    """Open a target whose unused files are about to be deleted. If it was damaged, the files that it dropped look unused."""
    target, lost = retry_conflicts(lambda: _repaired(Target(spark, uri)))
    _expect_no_lost_files(uri, lost)
    return target


def _repaired(target: Target) -> tuple[Target, list[str]]:
    """Undo any damage that another engine has done to a target. Return its latest version, and the files that are lost."""
    if target.definition is None or (repair := find_repair(target.log, target.version)) is None:
        return target, []
    spark, uri = target.spark, target.uri
    expect_safe_commits(spark, uri)
    lost = under_lock(spark, uri, lambda: commit_repair(target.log, target.version, repair))
    return (target if lost else Target(spark, uri)), lost


def _expect_no_lost_files(uri: str, lost: Sequence[str]) -> None:
    if lost:
        raise StoreError(
            f"Another tool has deleted {plural(len(lost), 'file')} that {uri} needs, such as {lost[0]}. Restore the files "
            "from a backup. Otherwise move the table's directory away, and run `materialize` with its options and "
            "--rebuild, which starts a new table from the retained messages.",
            code="TARGET_MODIFIED",
        )


def change_target[T](spark: SparkSession, uri: str, apply: Callable[[TargetChange], T]) -> T:
    """Call `apply` with a change based on the target's latest version, and again after each conflict."""
    enable_s3(spark, uri)
    session = target_session(spark)
    try:
        return retry_conflicts(lambda: apply(TargetChange(session, uri)))
    finally:
        make_active(spark)


def with_file_names(rows: DataFrame) -> DataFrame:
    """Add the name of each row's data file, without its directory, as the column FILE."""
    return rows.withColumn(FILE, F.substring_index(F.input_file_name(), "/", -1))


def file_name(file: AddAction) -> str:
    """Return the value of FILE for a file's rows."""
    return str(file.fields["path"]).rpartition("/")[2]


def files_named(files: Sequence[AddAction], rows: DataFrame) -> list[AddAction]:
    """Return those of `files` that the column FILE of `rows` names."""
    names = {row[FILE] for row in rows.select(FILE).distinct().collect()}  # one row per file
    return [file for file in files if file_name(file) in names]


def row_count(files: Sequence[AddAction]) -> int:
    return sum(int(file.stats["numRecords"]) for file in files)
