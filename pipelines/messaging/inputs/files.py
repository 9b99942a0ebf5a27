"""List the files of an input in a deterministic order, without opening them."""

import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog, is_delta_table
from commitlake.pipelines.engine.spark_internals.files import existing_path, hadoop_path
from commitlake.pipelines.engine.spark_internals.jvm import innermost_text
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.messaging.inputs.file_names import is_hidden, is_hidden_data, is_unfinished
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.uris import expect_no_secret, literal_path

InputPaths = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]

# The partition columns of a Delta data file, with their values as the Delta log writes them.
PartitionValues = Mapping[str, str | None]

_DELTA_LOG = "_delta_log"
_SINK_LOG = "_spark_metadata"
_WILDCARD = re.compile(r"[*?\[{]")
# Characters that a URI does not escape.
_URI_SAFE = re.compile(r"[\w./:=@+,;-]*", re.ASCII)


@dataclass(frozen=True)
class InputFile:
    """One input file.

    Attributes:
        name: Path relative to the listed directory, used for ordering and in error messages.
        uri: URI as Spark reports it in `_metadata.file_path`.
        path: Path for Spark's readers, with glob characters escaped.
        size_bytes: Size; 0 for a Delta data file, which is immutable and so identified by its URI alone.
        modified_ms: Modification time; 0 for a Delta data file.
        root: The fully qualified path or glob under which the file was listed.
    """

    name: str
    uri: str
    path: str
    size_bytes: int
    modified_ms: int
    root: str = ""

    @property
    def location(self) -> str:
        """The path without glob escapes."""
        return re.sub(r"\\(.)", r"\1", self.path)

    def has_status(self, size_bytes: int, modified_ms: int) -> bool:
        """Return whether a size and modification time match this file's.

        S3-compatible stores report milliseconds in LIST but whole seconds in HEAD, so if either time has no fraction,
        only the seconds are compared.
        """
        unit_ms = 1 if modified_ms % 1_000 and self.modified_ms % 1_000 else 1_000
        return size_bytes == self.size_bytes and modified_ms // unit_ms == self.modified_ms // unit_ms


@dataclass(frozen=True)
class InputListing:
    """The files of an input, in the order in which their rows are read.

    Attributes:
        path: The paths as the user gave them, or the location of the Delta table.
        version: The Delta table version; None for plain files.
        is_subset: Whether `files` holds only some of the files that were listed.
        partition_values: Per file URI. Set only if the Delta data files can be read as plain Parquet.
        skipped: The names of the hidden data files and unfinished transfers that were left out.
        plain_fields: The field names, if the files are known to be JSON Lines that need no survey (`plain_json_fields`).
        rows: Typed message columns that the driver holds. `files` then has one entry, which only names and sizes them.
    """

    path: str
    files: tuple[InputFile, ...]
    version: int | None = None
    is_subset: bool = False
    partition_values: Mapping[str, PartitionValues] | None = None
    skipped: tuple[str, ...] = ()
    plain_fields: frozenset[str] | None = None
    rows: pa.Table | None = None

    @classmethod
    def of_rows(cls, name: str, rows: pa.Table) -> InputListing:
        """List rows that the driver holds, as if they were one file."""
        return cls(name, (InputFile(name, "", "", rows.nbytes, 0),), rows=rows)

    def with_files(self, files: Iterable[InputFile]) -> InputListing:
        """Restrict the listing to `files`, in the given order. Delta files must belong to `version`."""
        chosen = tuple(files)
        return replace(self, files=chosen, is_subset=self.is_subset or len(chosen) != len(self.files))


def path_list(paths: InputPaths) -> list[str]:
    """Normalize one path or several to a list of strings."""
    return [os.fspath(path) for path in ([paths] if isinstance(paths, str | os.PathLike) else paths)]


def list_input(
    spark: SparkSession,
    paths: InputPaths,
    options: InputOptions | None = None,
    *,
    delta_version: int | None = None,
) -> InputListing:
    """List files, directories and globs, or one Delta table (at its latest version by default).

    Paths keep their order, and the files under each are sorted by name. A file that matches twice is listed once.
    Hidden files, unfinished transfers and files that a Structured Streaming file sink has not committed are omitted.

    Raises:
        BadInput: If a path does not exist, or a Delta table would be read as plain files.
    """
    names = [expect_no_secret(path) for path in path_list(paths)]
    if not names:
        raise BadInput("No input path was given.", code="INVALID_OPTION")
    format_ = options.format if options else None
    if len(names) == 1 and format_ in (None, "delta") and _is_table(spark, names[0]):
        version = TableLog(spark, names[0]).update().version if delta_version is None else delta_version
        return InputListing(names[0], delta_files(spark, names[0], version), version)
    if format_ == "delta":
        raise BadInput(
            f"There is no Delta table at {', '.join(map(repr, names))}; expected one directory that contains _delta_log.",
            code="INPUT_FORMAT_MISMATCH",
        )
    files, skipped = _distinct_files(spark, names)
    if committed := _committed_by_sink(spark, files):
        # List again, because a file may still have been growing when it was listed, and been committed since.
        files, skipped = _distinct_files(spark, names)
        files = [file for file in files if not _is_uncommitted(file, committed)]
    return InputListing(", ".join(names), tuple(files), skipped=skipped)


def _distinct_files(spark: SparkSession, paths: Sequence[str]) -> tuple[list[InputFile], tuple[str, ...]]:
    """Return the files to read, and the names of the skipped ones."""
    files: dict[str, InputFile] = {}
    skipped: dict[str, str] = {}
    for path in paths:
        for file in files_at(spark, path):
            if _is_skipped(file):
                skipped[file.path] = file.name
            else:
                _expect_readable_name(file)
                files.setdefault(file.path, file)
    return list(files.values()), tuple(name for path, name in skipped.items() if path not in files)


def _is_skipped(file: InputFile) -> bool:
    """Return whether a file is hidden or unfinished, unless the user asked for it by name or by a glob such as `*.tmp`."""
    if file.location.replace(":///", ":/", 1) == file.root.replace(":///", ":/", 1):
        return False
    if is_hidden(file.name.rpartition("/")[2]):
        return True
    return is_unfinished(file.name) and not (
        _WILDCARD.search(file.root) and is_unfinished(_WILDCARD.split(file.root, 1)[1])
    )


def _expect_readable_name(file: InputFile) -> None:
    # Hadoop opens the checksum file .NAME.crc along with a local file, and parses text before a colon as a scheme.
    if file.uri.startswith("file:") and ":" in file.name.rpartition("/")[2]:
        raise BadInput(
            f"Input file {file.name} has a colon in its name, which Hadoop's local file system cannot read. "
            "Rename the file, or use a link whose name has no colon.",
            code="INPUT_NAME_UNSUPPORTED",
        )


def _committed_by_sink(spark: SparkSession, files: Sequence[InputFile]) -> dict[str, set[str]]:
    """Find the Structured Streaming file sinks that hold any of the files, and return each one's committed file names.

    The names contain a UUID. Unlike the full paths in a sink's log, they stay valid if its directory is moved.
    """
    committed = {}
    for directory in {directory for file in files for directory in _possible_sinks(file)}:
        log, system = hadoop_path(spark, directory + _SINK_LOG)
        if system.exists(log):
            uris = spark.read.text(directory, recursiveFileLookup=True).inputFiles()
            committed[directory] = {uri.rpartition("/")[2] for uri in uris}
    return committed


def _possible_sinks(file: InputFile) -> set[str]:
    """Return the directories that could be the output path of a Spark query that wrote this file."""
    name = file.name.rpartition("/")[2]
    if not name.startswith("part-"):
        return set()
    location = file.location
    return {_without_partitions(location.removesuffix(name)), location.removesuffix(file.name)}


def _is_uncommitted(file: InputFile, committed: Mapping[str, set[str]]) -> bool:
    name = file.name.rpartition("/")[2]
    return any(name not in committed[sink] for sink in _possible_sinks(file) if sink in committed)


def _without_partitions(directory: str) -> str:
    """Remove the trailing `NAME=VALUE` directories from a path."""
    return re.sub(r"(?<=/)(?>[^/=]*+=[^/]*+/?)++\Z", "", directory)


def input_digest(format: str, version: int | None, files: Sequence[InputFile], identity: str = "") -> str:
    """Compute the default batch id: 32 hex digits over the files' URIs, sizes and modification times.

    Identical bytes in another directory are a different input, as daily exports often are. Stores hold these ids, so the
    formula must not change.
    """
    statuses = [(file.uri, file.size_bytes, file.modified_ms) for file in files]
    return hashlib.sha256((repr((format, version, statuses)) + identity).encode()).hexdigest()[:32]


def files_at(spark: SparkSession, path: str) -> tuple[InputFile, ...]:
    """List the non-empty files at a path or glob, recursively and sorted by name.

    As in Spark, names that start with `_` or `.` are skipped, unless the path itself names such a file or the file seems to
    hold messages. An existing path is never interpreted as a glob.
    """
    target, system = hadoop_path(spark, path)
    if _WILDCARD.search(path) and not system.exists(target):
        files = list(_glob(spark, system, system.makeQualified(target), path))
    else:
        existing_path(spark, path, "an input file or directory")
        resolved = system.resolvePath(target)
        if "=" in resolved.getName():
            _expect_no_table(spark, resolved.toString())
        files = list(_walk(spark, system, resolved, resolved, resolved.toString()))
    return tuple(sorted(files, key=lambda file: file.name))


def _has_delta_log(spark: SparkSession, path: str) -> bool:
    target, system = hadoop_path(spark, path)
    log, _ = hadoop_path(spark, _directory_prefix(system.makeQualified(target)) + _DELTA_LOG)
    return bool(system.isDirectory(target) and system.exists(log))


def _is_table(spark: SparkSession, path: str) -> bool:
    return _has_delta_log(spark, path) and is_delta_table(spark, path)


def _expect_no_table(spark: SparkSession, directory: str) -> None:
    """Raise BadInput if a directory is a Delta table or one of its partitions."""
    table = _without_partitions(directory)
    if any(_has_delta_log(spark, each) for each in {directory, table}):
        raise _delta_as_files(table)


def _glob(spark: SparkSession, system: Any, pattern: Any, given: str) -> Iterator[InputFile]:
    fixed, slash, _ = _WILDCARD.split(given)[0].rpartition("/")
    base = system.resolvePath(existing_path(spark, fixed + slash or ".", "a directory of input files")[0])
    _expect_no_table(spark, base.toString())
    try:
        matches = system.globStatus(pattern) or ()
    except Exception as failure:
        if "Illegal file pattern" not in str(failure):
            raise
        raise BadInput(
            f"{given!r} is neither an existing path nor a valid glob: {with_period(innermost_text(failure))}",
            code="INVALID_OPTION",
        ) from failure
    root, prefix = pattern.toString(), _directory_prefix(base)
    for status in matches:
        if status.isDirectory():
            yield from _walk(spark, system, status.getPath(), base, root)
        elif (file := _file_of(status, prefix, root)).size_bytes and _is_visible(file.name, prefix):
            yield replace(file, uri=_as_listed(file.uri))


def _as_listed(uri: str) -> str:
    """Normalize `file:/path` to `file:///path`, so that globs and directory listings give a file the same URI."""
    return re.sub(r"\Afile:/(?!/)", "file:///", uri)


def _walk(spark: SparkSession, system: Any, top: Any, base: Any, root: str) -> Iterator[InputFile]:
    """Yield the visible, non-empty files under `top`, named relative to `base`."""
    prefix, is_directory = _directory_prefix(base), system.isDirectory(top)
    if is_directory and prefix.startswith("file:"):
        yield from _walk_local(spark, top.toUri().getPath(), prefix, root)
        return
    listing = system.listFiles(top, True)
    while listing.hasNext():
        file = _file_of(listing.next(), prefix, root)
        if file.size_bytes and (not is_directory or _is_visible(file.name, prefix)):
            yield file


def _walk_local(spark: SparkSession, directory: str, prefix: str, root: str) -> Iterator[InputFile]:
    """List a local directory in Python. Hadoop would start a process per file to read its permissions."""
    try:
        with os.scandir(directory) as entries:
            visible = [
                each for each in entries if _is_visible(f"file:{each.path}".removeprefix(prefix), prefix)
            ]
    except OSError as failure:
        raise BadInput(f"Cannot list {directory}: {failure.strerror}.", code="INPUT_UNREADABLE") from failure
    for entry in visible:
        if entry.is_dir():
            yield from _walk_local(spark, entry.path, prefix, root)
            continue
        try:
            status = entry.stat()
        except FileNotFoundError:  # a dangling link, or a file renamed since the scan
            continue
        if status.st_size:
            path, modified_ms = f"file:{entry.path}", status.st_mtime_ns // 1_000_000
            uri = _as_listed(_uri(spark, path))
            yield InputFile(
                path.removeprefix(prefix), uri, literal_path(path), status.st_size, modified_ms, root
            )


def _directory_prefix(directory: Any) -> str:
    return str(directory.toString()).rstrip("/") + "/"


def _file_of(status: Any, prefix: str, root: str) -> InputFile:
    location = status.getPath()
    path = location.toString()
    name = path.removeprefix(prefix) if path.startswith(prefix) else location.getName()
    uri = location.toUri().toString()
    return InputFile(name, uri, literal_path(path), status.getLen(), status.getModificationTime(), root)


def _is_visible(name: str, prefix: str) -> bool:
    """Return whether a relative path has no component that Spark skips as hidden, such as `_temporary`.

    A hidden file that seems to hold messages counts as visible, so that a put can report it as skipped.

    Raises BadInput if the path is inside `_delta_log`, because a Delta table must not be read as plain files.
    """
    *directories, last = name.split("/")
    parts = directories if is_hidden_data(last) else [*directories, last]
    hidden = next((part for part in parts if is_hidden(part)), None)
    if hidden == _DELTA_LOG:
        raise _delta_as_files(prefix + name.partition(_DELTA_LOG)[0])
    return hidden is None


def _delta_as_files(table: str) -> BadInput:
    return BadInput(
        f"{table.rstrip('/')} is a Delta table, and its data files may contain deleted rows. "
        "Pass the table's directory as the only input, with --format delta or without --format.",
        code="INPUT_FORMAT_MISMATCH",
    )


def directory_at(spark: SparkSession, path: str) -> str:
    """Return a directory's path as Spark writes it in file paths."""
    target, system = hadoop_path(spark, path)
    return str(system.resolvePath(target).toString())


def delta_files(spark: SparkSession, path: str, version: int) -> tuple[InputFile, ...]:
    """List the data files of a Delta table version, sorted by URI."""
    table = spark.read.format("delta").option("versionAsOf", str(version)).load(path)
    uris = sorted(_uri(spark, file) for file in table.inputFiles())
    root = directory_at(spark, path)
    return tuple(InputFile(unquote(uri.rsplit("/", 1)[1]), uri, uri, 0, 0, root) for uri in uris)


def _uri(spark: SparkSession, path: str) -> str:
    """Convert a path to the URI that Spark reports for its rows, in which a space, for example, is escaped."""
    if _URI_SAFE.fullmatch(path):
        return path
    return str(hadoop_path(spark, path)[0].toUri().toString())


def uri_hashes(spark: SparkSession, files: Sequence[InputFile]) -> dict[int, int]:
    """Map the hash of each file's URI to its index in `files`. Rows identify their source file by this hash."""
    # Hadoop writes a local file's URI with either one slash or three.
    names = [
        (number, uri)
        for number, file in enumerate(files)
        for uri in (file.uri, file.uri.replace(":///", ":/", 1))
    ]
    uris: Any = pa.table({"number": [number for number, _ in names], "uri": [uri for _, uri in names]})
    hashed = spark.createDataFrame(uris).select("number", F.xxhash64("uri")).collect()  # two rows per file
    return {file_hash: number for number, file_hash in hashed}
