"""The directory that holds a load's messages until they are put.

Several runs may load a table at once. The first to finish deletes the directories of the others, and of killed loads.
"""

import hashlib
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.spark_internals.files import hadoop_path, length_of, write_bytes
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.messaging.inputs.files import InputListing
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.produce.staging import stage, staged_files
from commitlake.pipelines.storage.store.context import JobContext

STAGED = InputOptions("parquet")
# A load writes _HEARTBEAT at the first interval. After the second it counts as killed, so that kills do not fill the disk.
HEARTBEAT_SECONDS, ABANDONED_SECONDS = 60, 900
_HEARTBEAT = "heartbeat"
_ANY_TABLE = "snapshot-"
# Written once, and deleted first. It is therefore gone if another load has deleted any of this one's files.
_CLAIM = "claim"


@dataclass(frozen=True)
class Staging:
    """A load's directory. Those of the table's other loads are also in `parent`, and have names that start with `prefix`."""

    context: JobContext
    parent: str
    prefix: str
    directory: str

    def add(self, messages: DataFrame) -> InputListing:
        """Write messages, and return their files."""
        self.expect_intact()
        stage(messages, files := f"{self.directory}/{uuid.uuid4().hex}", STAGED)
        return staged_files(self.context, files, STAGED)

    def expect_intact(self) -> None:
        """Raise StoreError if another load has deleted any of the files."""
        if length_of(self.context.spark, f"{self.directory}/{_CLAIM}") is None:
            raise StoreError("Another run has loaded it too. It is safe to retry.", code="COMMIT_CONFLICT")

    def delete_others(self) -> None:
        """Delete the directories of the table's other loads."""
        for other in self._others(self.prefix):
            self._delete(other)

    def delete_abandoned(self) -> None:
        """Delete the directories of killed loads, whichever tables they had."""
        for other in self._others(_ANY_TABLE):
            path, files = hadoop_path(self.context.spark, f"{other}/{_HEARTBEAT}")
            last_ms = int(files.getFileStatus(path).getModificationTime()) if files.exists(path) else 0
            if time.time() - last_ms / 1000 > ABANDONED_SECONDS:
                self._delete(other)

    def _others(self, prefix: str) -> set[str]:
        parent, files = hadoop_path(self.context.spark, self.parent)
        names = (str(each.getPath().getName()) for each in files.listStatus(parent))
        return {f"{self.parent}/{name}" for name in names if name.startswith(prefix)} - {self.directory}

    def _delete(self, directory: str) -> None:
        self.context.store.remove(f"{directory}/{_CLAIM}")
        self.context.store.remove(directory)


@contextmanager
def staging(context: JobContext, feed_id: str, table: TableName) -> Iterator[Staging]:
    """Yield a new directory for a load of a table, and delete it when the block ends."""
    digest = hashlib.sha256(repr((feed_id, *table)).encode()).hexdigest()
    parent, prefix = context.store.path_of("_staging"), f"{_ANY_TABLE}{digest[:32]}"
    staged = Staging(context, parent, prefix, f"{parent}/{prefix}-{uuid.uuid4().hex}")
    try:
        with _heartbeat(context.spark, f"{staged.directory}/{_HEARTBEAT}"):
            write_bytes(context.spark, f"{staged.directory}/{_CLAIM}", b"")
            staged.delete_abandoned()
            yield staged
    finally:
        context.store.remove(staged.directory)


@contextmanager
def _heartbeat(spark: SparkSession, file: str) -> Iterator[None]:
    """Keep a file's modification time current. One read or put can take hours."""
    has_ended = threading.Event()

    def beat() -> None:
        while not has_ended.wait(HEARTBEAT_SECONDS):
            with suppress(Exception):  # at worst, the load counts as killed and fails
                write_bytes(spark, file, b"")

    write_bytes(spark, file, b"")
    thread = threading.Thread(target=beat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
