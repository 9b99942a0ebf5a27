"""Fill a Delta Snapshot's lazy fields from the version checksum, so that a commit need not replay the table's log.

A commit needs the transaction versions and domain metadata in `computedState`. Computing that takes two Spark jobs per table
version, at least 0.25 s even for ten rows. An overwrite replays the log again for the files in `cachedState`.

The field layout is compiler output, so this runs only against one exact jar, and only if fast paths are enabled.
"""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from py4j.protocol import Py4JJavaError
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.fast_paths import fast_paths_enabled
from commitlake.pipelines.engine.spark_internals.jvm import java_session

# delta-spark_4.1_2.13-4.4.0.jar
_DELTA_JAR_SHA256 = "75a9400986853c061f5109f012547de2545a5759e5e752e5ef633dabe16a4f10"
# The bits of `bitmap$0` that mark `computedState` and `cachedState` as initialized.
_STATE_BIT, _FILES_BIT = 1 << 20, 1 << 4


def put_state(java: Any, snapshot: Any, checksum: Any) -> bool:
    """Give a Delta Snapshot its summary (`computedState`) from the checksum file, so that it skips log replay.

    Returns False, changing nothing, if this optimization is unavailable.

    `checksum` is the snapshot's VersionChecksum and must include transactions and domain metadata.

    If another thread initializes a lazy field concurrently, its bit may be lost and Delta recomputes that field. Delta
    verifies the state against the checksum before a checkpoint, so call `forget_state` before writing one.
    """
    if not has_known_layout(java):
        return False
    if not _bitmap(snapshot) & _STATE_BIT:
        _put(snapshot, "computedState", _state(java, snapshot, checksum), _STATE_BIT)
    return True


@contextmanager
def put_files(spark: SparkSession, java: Any, snapshot: Any, checksum: Any) -> Iterator[bool]:
    """Temporarily give a Delta Snapshot its file list (`cachedState`) to skip log replay. Yields whether that worked.

    Call `put_state` first. `checksum` must also list all files.

    The injected state lacks tombstones, which VACUUM and checkpoints need. It is therefore removed on exit, and never used
    for a checkpoint version, which another thread may be writing.
    """
    if (
        not has_known_layout(java)
        or _gets_checkpoint(snapshot)
        or _bitmap(snapshot) & (_FILES_BIT | _STATE_BIT) != _STATE_BIT
    ):
        yield False
        return
    actions = java.java.util.ArrayList()
    for each in (snapshot.protocol(), snapshot.metadata()):
        actions.add(each.wrap())
    for some in (checksum.setTransactions(), checksum.domainMetadata(), checksum.allFiles()):
        listed = some.get()
        for index in range(listed.size()):
            actions.add(listed.apply(index).wrap())
    implicits = getattr(getattr(java.org.apache.spark.sql.delta.implicits, "package$"), "MODULE$")
    rows = java_session(spark).createDataset(actions, implicits.singleActionEncoder())
    try:
        state = snapshot.cacheDS(rows, f"version {snapshot.version()}")
        _put(snapshot, "cachedState", state, _FILES_BIT)
        yield True
    finally:
        _forget(snapshot, _FILES_BIT)


def _gets_checkpoint(snapshot: Any) -> bool:
    version, interval = snapshot.version(), snapshot.deltaLog().checkpointInterval(snapshot.metadata())
    return bool(version > 0 and version % interval == 0)


def forget_state(java: Any, snapshot: Any) -> None:
    """Undo `put_state` and `put_files`, so that Delta recomputes the snapshot from its log on the next access."""
    if has_known_layout(java):
        _forget(snapshot, _STATE_BIT | _FILES_BIT)


def has_known_layout(java: Any) -> bool:
    """Return whether Delta's private Snapshot fields may be set: fast paths are enabled and its jar is the tested build."""
    return fast_paths_enabled() and _delta_jar_sha256(java) == _DELTA_JAR_SHA256


@cache
def _delta_jar_sha256(java: Any) -> str | None:
    """Hash the jar that provides Delta's Snapshot class. None if that is not a readable local file."""
    try:
        snapshot_class = java.py4j.reflection.ReflectionUtil.classForName(
            "org.apache.spark.sql.delta.Snapshot"
        )
        source = snapshot_class.getProtectionDomain().getCodeSource()
        path = source and source.getLocation().toURI().getPath()
        return hashlib.sha256(Path(path).read_bytes()).hexdigest() if path else None
    except (Py4JJavaError, OSError):
        return None


def _bitmap(snapshot: Any) -> int:
    return int(_field(snapshot, "bitmap$0").getInt(snapshot))


def _put(snapshot: Any, name: str, value: Any, bit: int) -> None:
    _field(snapshot, name).set(snapshot, value)
    _field(snapshot, "bitmap$0").setInt(snapshot, _bitmap(snapshot) | bit)


def _forget(snapshot: Any, bits: int) -> None:
    # A concurrent update of another bit can restore these, so repeat until they stay clear.
    while (bitmap := _bitmap(snapshot)) & bits:
        _field(snapshot, "bitmap$0").setInt(snapshot, bitmap & ~bits)


def _state(java: Any, snapshot: Any, checksum: Any) -> Any:
    numbers = checksum.setTransactions().get()
    # The checksum has no tombstone count. Delta needs it only to split a checkpoint into parts.
    files, removed = checksum.numFiles(), 0
    return java.org.apache.spark.sql.delta.SnapshotState(
        checksum.tableSizeBytes(), numbers.size(), files, removed,
        checksum.numDeletedRecordsOpt(), checksum.numDeletionVectorsOpt(),
        checksum.numMetadata(), checksum.numProtocol(), numbers,
        checksum.domainMetadata().get(), snapshot.metadata(), snapshot.protocol(),
        checksum.fileSizeHistogram(), checksum.deletedRecordCountsHistogramOpt(),
    )  # fmt: skip


def _field(snapshot: Any, name: str) -> Any:
    field = snapshot.getClass().getDeclaredField(name)
    field.setAccessible(True)
    return field
