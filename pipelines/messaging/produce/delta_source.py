"""Read the commit history of a Delta input, to select its new files and keep them in commit order."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from urllib.parse import unquote

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.files import length_of, read_bytes, sizes_and_times
from commitlake.pipelines.messaging.inputs.files import InputFile, InputListing, PartitionValues, list_input


@dataclass(frozen=True)
class SourceCommit:
    """One commit of a Delta input. File paths are decoded.

    Attributes:
        added: Files that the commit added, sorted.
        removed: Files that the commit removed.
        adds_rows: Whether the added files hold new data, unlike those of a compaction.
        changes_rows: Whether it updated, deleted, overwrote or restored rows.
        partition_values: The partition values of each added file that has no deletion vector.
    """

    version: int
    operation: str = ""
    added: tuple[str, ...] = ()
    removed: frozenset[str] = frozenset()
    adds_rows: bool = False
    changes_rows: bool = False
    partition_values: Mapping[str, PartitionValues] = field(default_factory=dict)


class DeltaSource:
    """Reads the commits and data files of a Delta table that is being ingested, up to a fixed version."""

    def __init__(self, spark: SparkSession, latest: InputListing) -> None:
        assert latest.version is not None
        self._spark, self.latest, self.version = spark, latest, latest.version
        self.table = TableLog(spark, latest.path)
        self._commit = cache(self._read_commit)

    def commits(self, first: int, last: int) -> list[SourceCommit]:
        """Return the commits `first` to `last`, inclusive, without those that Delta's log cleanup has deleted."""
        commits = []
        for version in range(last, first - 1, -1):
            if (commit := self._commit(version)) is None:
                break
            commits.append(commit)
        return commits[::-1]

    def listing(self, version: int) -> InputListing | None:
        """List a version's files by URI. Return None if the version can no longer be reconstructed."""
        if version == self.version:
            return self.latest
        if self.table.at_version(version) is None:
            return None
        return list_input(self._spark, self.latest.path, delta_version=version)

    def appended_by(self, commits: Sequence[SourceCommit]) -> InputListing | None:
        """List the data files that these commits added, in commit order. Return None if any is no longer readable."""
        listing = self.listing(commits[-1].version)
        if listing is None:
            return None
        paths = [path for commit in commits for path in commit.added]
        files = files_by_path(listing.files, paths)
        appended = listing.with_files(files.values())
        if len(files) < len(paths) or not self.is_readable(appended):
            return None
        values = {path: each for commit in commits for path, each in commit.partition_values.items()}
        if len(values) < len(paths) or self._may_map_columns(commits[-1].version):
            return appended
        return replace(appended, partition_values={file.uri: values[path] for path, file in files.items()})

    def _may_map_columns(self, version: int) -> bool:
        """Return whether the column names in the data files can differ from the table's (Delta's column mapping)."""
        snapshot = self.table.at_version(version)
        return snapshot is None or snapshot.table_property("delta.columnMapping.mode") not in (None, "none")

    def is_readable(self, listing: InputListing) -> bool:
        """Return whether VACUUM has left all listed files in place."""
        removed = {file.uri for file in listing.files} - {file.uri for file in self.latest.files}
        return None not in sizes_and_times(self._spark, sorted(removed))

    def in_commit_order(self, listing: InputListing) -> InputListing:
        """Sort a Delta table's data files by the commit that first added their rows, even if they were compacted since.

        Files that predate the retained history come first, by modification time.
        """
        assert listing.version is not None
        added_in: dict[str, int] = {}
        for commit in self.commits(0, listing.version):
            oldest = min((added_in.get(path, -1) for path in commit.removed), default=commit.version)
            added_in |= {path: added_in.get(path, oldest) for path in commit.added}
        rank = {
            file.uri: (added_in[path], 0) for path, file in files_by_path(listing.files, added_in).items()
        }
        older = [file.uri for file in listing.files if file.uri not in rank]
        for uri, status in zip(older, sizes_and_times(self._spark, older), strict=True):
            rank[uri] = (-1, status[1] if status else 0)
        return listing.with_files(sorted(listing.files, key=lambda file: rank[file.uri]))

    def _read_commit(self, version: int) -> SourceCommit | None:
        path = f"{self.latest.path}/_delta_log/{version:020d}.json"
        if length_of(self._spark, path) is None:
            return None
        actions = [json.loads(line) for line in read_bytes(self._spark, path).splitlines() if line.strip()]
        adds, removes, infos = (
            [action[name] for action in actions if action.get(name)]
            for name in ("add", "remove", "commitInfo")
        )
        operation = next((info.get("operation") for info in infos), None) or "unknown operation"
        adds_rows = any(add["dataChange"] for add in adds)
        return SourceCommit(
            version,
            operation,
            tuple(sorted(_decoded(add["path"]) for add in adds)),
            frozenset(_decoded(remove["path"]) for remove in removes),
            adds_rows,
            any(remove["dataChange"] for remove in removes) or (adds_rows and operation == "RESTORE"),
            {_decoded(add["path"]): add["partitionValues"] for add in adds if not add.get("deletionVector")},
        )


def append_runs(commits: Iterable[SourceCommit]) -> Iterator[list[SourceCommit]]:
    """Group a Delta table's append commits so that each group can be read with one time-travel query.

    A group ends when a later commit, such as an OPTIMIZE, removes one of the files that the group added.
    """
    run, paths = list[SourceCommit](), set[str]()
    for commit in commits:
        if not paths.isdisjoint(commit.removed):
            yield run
            run, paths = [], set()
        if commit.adds_rows and not commit.changes_rows:
            run.append(commit)
            paths.update(commit.added)
    if run:
        yield run


def files_by_path(files: Iterable[InputFile], paths: Iterable[str]) -> dict[str, InputFile]:
    """Map file paths from the Delta log to the listed data files, in the order of `paths`. Unlisted paths are omitted."""
    by_name = defaultdict(list)
    for file in files:
        uri = _decoded(file.uri)
        by_name[uri.rpartition("/")[2]].append((uri, file))
    return {
        path: file
        for path in paths
        for uri, file in by_name.get(path.rpartition("/")[2], ())
        if f"/{uri}".endswith(f"/{path.lstrip('/')}")
    }


def _decoded(path: str) -> str:
    """Remove all percent-encoding. Partition values, the Delta log and Spark's listings each add a layer."""
    while (decoded := unquote(path)) != path:
        path = decoded
    return path.replace(":///", ":/", 1)
