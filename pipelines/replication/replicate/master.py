"""A consistent, read-only view of the master for one replication run."""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.rocketmq.imported import in_deleted_queue
from commitlake.pipelines.storage.store.epochs import Epochs, read_epochs
from commitlake.pipelines.storage.store.lock import is_inside, is_same_directory
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, Queue, bounds_of, read_log_offsets
from commitlake.pipelines.storage.store.role import is_slave, master_of, settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS, FINISHED_AHEAD, KEY_POSITIONS, OFFSET_HISTORY
from commitlake.schemas.queue_bounds import LOG_TOPIC


@dataclass(frozen=True)
class Master:
    """A master store, pinned to one snapshot.

    Attributes:
        log_offsets: The log and queue bounds in that snapshot.
        epochs: Its epoch history. For a slave that is being promoted, this includes the new epoch.
    """

    store: StoreTables
    snapshot: Snapshot
    log_offsets: LogOffsets
    epochs: Epochs

    @classmethod
    def read(cls, store: StoreTables) -> Master:
        """Pin the current state of a master.

        Raises:
            BadInput: If the store is a slave.
            StoreError: If its last append is damaged. Slaves must not copy records that a repair will truncate.
        """
        snapshot = store.snapshot()
        if is_slave(snapshot):
            raise BadInput(
                f"--master is {store.uri}, which is a slave itself{_of(snapshot)}; give the URI of the master. If its "
                f"promotion was interrupted, complete it with `commitlake promote --store {shlex.quote(store.uri)}`.",
                code="MASTER_IS_SLAVE",
            )
        return cls.pinned(store, snapshot)

    @classmethod
    def pinned(cls, store: StoreTables, snapshot: Snapshot) -> Master:
        """Like `read`, but also accept a master that a promotion has just demoted."""
        # Pinned before the log, so that no consumer offset points beyond the copied records, and no failed call counts as
        # finished without its retry. An old offset without its `key_positions` would repeat all messages up to the front.
        for table in (KEY_POSITIONS, CONSUMER_OFFSETS, FINISHED_AHEAD, OFFSET_HISTORY):
            snapshot.version(table)
        try:
            return cls(store, snapshot, read_log_offsets(snapshot), read_epochs(snapshot))
        except StoreError as failure:
            raise StoreError(
                f"The master at {store.uri} must be repaired first: {failure}", code="MASTER_DAMAGED"
            ) from failure

    @property
    def uri(self) -> str:
        return self.store.uri

    @property
    def end(self) -> int:
        """The log end offset, in bytes."""
        return self.log_offsets.next_offset

    def reaching(self, offset: int) -> Master:
        """Return a snapshot of the master that is recent enough to compare with a slave whose log ends at `offset`.

        The master is read again if a concurrent replication run has copied more than this snapshot contains.
        """
        return self if offset <= self.end else Master.read(self.store)

    def rows_from(self, offset: int) -> DataFrame:
        """Return the master's log rows from a physical offset onward."""
        return rows_from(self.snapshot, offset)

    def queues_from(self, offset: int) -> Mapping[Queue, int]:
        """Return, per queue, the queue offset of the master's first message at or after the physical offset `offset`."""
        return queues_from(self.snapshot, self.log_offsets, offset)


def rows_from(snapshot: Snapshot, offset: int) -> DataFrame:
    """Return the log rows from a physical offset onward, pruning earlier segments."""
    first_segment = offset - offset % settings_now(snapshot).segment_bytes
    return snapshot.read(COMMITLOG).where(
        (F.col("segment") >= first_segment) & (F.col("physical_offset") >= offset)
    )


def queues_from(snapshot: Snapshot, log_offsets: LogOffsets, offset: int) -> Mapping[Queue, int]:
    """Return, per queue, the queue offset of the first message at or after the physical offset `offset`.

    A queue without such a message gets its end offset.
    """
    found = bounds_of(rows_from(snapshot, offset), in_deleted_queue(snapshot)).collect()
    begins = {(row.topic, row.queue_id): row.min_offset for row in found if row.topic != LOG_TOPIC}
    return {**log_offsets.next_queue_offsets, **begins}


def _of(snapshot: Snapshot) -> str:
    master = master_of(snapshot)
    return "" if master is None else f" (of {master})"


def open_master(slave: StoreTables, uri: str) -> StoreTables:
    """Open the store that a slave is to replicate.

    Raises:
        BadInput: If there is no store at `uri`, or its directory is or contains the slave's.
    """
    if not uri.strip():
        raise BadInput(
            "--master is empty; give the URI of the store to replicate, or omit it to use the current master.",
            code="INVALID_OPTION",
        )
    master = StoreTables(slave.spark, uri)
    if is_same_directory(slave.uri, master.uri):
        raise BadInput(
            f"--master is {master.uri}, which is the slave's own directory; give the master's URI.",
            code="REPLICA_OVERLAPS_MASTER",
        )
    if is_inside(slave.uri, master.uri):
        raise BadInput(
            f"--store is {slave.uri}, which is inside the master's directory {master.uri}; choose a directory outside it.",
            code="REPLICA_OVERLAPS_MASTER",
        )
    if not master.exists():
        master.expect_no_backup()
        raise BadInput(
            f"--master: there is no store at {master.uri!r}; nothing was written.", code="STORE_NOT_FOUND"
        )
    return master
