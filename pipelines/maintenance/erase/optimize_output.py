"""Find the uncommitted files of a table that a running OPTIMIZE may still commit.

A fence stops other writers, but Spark's OPTIMIZE retries its commit for as long as the files that it has read are in the
table. Its output therefore has only rows of older, current files. One other row proves that a file will never be committed.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import PARQUET_MAGIC
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import STRICT_READ, DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import length_of, read_range
from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.maintenance.erase.file_search import FILE_NAME, scan_files
from commitlake.pipelines.storage.store.old_files import StoredFile
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.storage.store.table_commit import VACUUM_RETENTION_HOURS
from commitlake.pipelines.times import system_time_ms

# A half-written file that has not changed for this long is deleted. If its task still runs, it fails without a commit.
UNFINISHED_MS = 3_600_000
# VACUUM deletes any uncommitted file of this age.
MAX_RUN_MS = VACUUM_RETENTION_HOURS * 3_600_000

# Only numbers and dates, which all engines spell alike.
_PARTITION_VALUE = re.compile(r"([^/=]+)=([\d-]+)/")
_HIDDEN_DIRECTORY = re.compile(r"_[^/=]*/")


@dataclass(frozen=True)
class SparedFiles:
    """Uncommitted files that must not be deleted.

    Attributes:
        duplicates: They hold only rows that the table's current files hold too.
        unreadable: They are half-written or could not be compared, so they may hold anything.
    """

    duplicates: Sequence[StoredFile] = ()
    unreadable: Sequence[StoredFile] = ()

    @property
    def files(self) -> set[StoredFile]:
        return {*self.duplicates, *self.unreadable}


def may_be_source(source: AddAction, written_ms: int, output: StoredFile) -> bool:
    """Return whether an OPTIMIZE may have read a file that was written at a system time, in order to write `output`."""
    if written_ms > output.modified_ms or _HIDDEN_DIRECTORY.match(output.name):
        return False
    partition = _PARTITION_VALUE.findall(output.name)
    return all(source.partition.get(name, value) == value for name, value in partition)


def with_sources(
    version: DeltaSnapshot, unused: Sequence[StoredFile], listed: Sequence[StoredFile]
) -> list[StoredFile]:
    """Return the `unused` files that names and times alone cannot rule out. See `possible_output`."""
    now_ms, current = system_time_ms(), _written_ms(version, listed)
    used = {file.base_name for file in current}
    oldest = {
        frozenset(file.partition.items()): file for file in sorted(current, key=lambda file: -current[file])
    }
    return [
        file
        for file in unused
        if file.base_name in used
        or (
            now_ms - file.modified_ms < MAX_RUN_MS
            and any(may_be_source(each, current[each], file) for each in oldest.values())
        )
    ]


def _written_ms(version: DeltaSnapshot, listed: Sequence[StoredFile]) -> dict[AddAction, int]:
    """Return each current file's modification time, or 0 if the listing missed it."""
    times = {file.base_name: file.modified_ms for file in listed}
    return {file: times.get(file.base_name, 0) for file in version.all_files()}


def possible_output(
    spark: SparkSession, path: str, unused: Sequence[StoredFile], listed: Sequence[StoredFile]
) -> SparedFiles:
    """Return those of a table's `unused` files that a running OPTIMIZE may commit, or has just committed.

    Args:
        listed: All data files in the table's directory, whose times come from the same clock.
    """
    if not unused:
        return SparedFiles()
    version = TableLog(spark, path).update()
    current = _written_ms(version, listed)
    used = {file.base_name for file in current}
    committed = [file for file in unused if file.base_name in used]
    candidates = [file for file in with_sources(version, unused, listed) if file.base_name not in used]
    found = SparedFiles(unreadable=candidates)
    for _ in range(2 if candidates else 0):  # a fenced writer deletes its files, which fails the first scan
        with suppress(PySparkException, Py4JJavaError, OSError):
            found = _examine(spark, version, current, candidates)
            break
    return replace(found, duplicates=[*committed, *found.duplicates])


def _examine(
    spark: SparkSession,
    version: DeltaSnapshot,
    current: Mapping[AddAction, int],
    files: Sequence[StoredFile],
) -> SparedFiles:
    now_ms = system_time_ms()
    sizes = {file: length_of(spark, f"{version.path}/{file.name}") for file in files}
    finished = {
        file: size
        for file, size in sizes.items()
        if size is not None and _has_footer(spark, f"{version.path}/{file.name}", size)
    }
    being_written = [
        file
        for file, size in sizes.items()
        if size is not None
        and file not in finished
        and (size != file.size_bytes or now_ms - file.modified_ms < UNFINISHED_MS)
    ]
    return SparedFiles(_duplicates(spark, version, current, finished) if finished else (), being_written)


def _has_footer(spark: SparkSession, uri: str, size_bytes: int) -> bool:
    length = len(PARQUET_MAGIC)
    return size_bytes > 2 * length and read_range(spark, uri, size_bytes - length, length) == PARQUET_MAGIC


def _duplicates(
    spark: SparkSession,
    version: DeltaSnapshot,
    current: Mapping[AddAction, int],
    sizes: Mapping[StoredFile, int],
) -> list[StoredFile]:
    """Return the files whose rows are all in older current files, even if a deletion vector hides them there."""
    rows = scan_files(spark, version, {file.name: size for file, size in sizes.items()}, STRICT_READ)
    sources = [each for each, ms in current.items() if any(may_be_source(each, ms, file) for file in sizes)]
    if offsets := [name for name in (OFFSET, "physical_offset") if name in rows.columns]:
        sources = _overlapping(sources, rows, offsets[0])
    if not sources:
        return []
    stored = scan_files(spark, version, {file.name: file.size for file in sources}, STRICT_READ)
    # Spark cannot hash maps, but their JSON.
    row = F.xxhash64(F.to_json(F.struct(*map(quoted_name, version.schema.names)))).alias("row")
    others = rows.select(row, FILE_NAME).join(stored.select(row), "row", "left_anti")
    different = {each[0] for each in others.select(FILE_NAME).distinct().collect()}  # one row per file
    return [file for file in sizes if file.base_name not in different]


def _overlapping(files: Sequence[AddAction], rows: DataFrame, column: str) -> list[AddAction]:
    """Skip the files whose statistics on an offset show that they have none of the rows."""
    ranges = rows.groupBy(FILE_NAME).agg(F.min(column), F.max(column), F.max(F.isnull(column))).collect()

    def overlaps(file: AddAction) -> bool:
        first, last = (file.stats.get(bound, {}).get(column) for bound in ("minValues", "maxValues"))
        return None in (first, last) or any(
            has_null or (first <= highest and lowest <= last) for _, lowest, highest, has_null in ranges
        )

    return list(filter(overlaps, files))
