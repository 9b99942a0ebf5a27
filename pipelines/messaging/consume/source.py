"""Choose the replica that a consumer group reads messages from (docs/rocketmq/consume-filter-ha.md 5.6).

Offsets and retries go to the master, which has the same messages at the same offsets. A slave stores the offsets itself
only if the master is unreachable.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from commitlake.pipelines.reading.query.queues import read_queues
from commitlake.pipelines.reading.query.replicas import (
    AUTO,
    allows_consumers,
    first_that_serves,
    master_store,
    replica_by_id,
)
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig, read_groups
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows
from commitlake.pipelines.storage.store.replicas import MASTERS_ID, Replica, read_slaves
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUME_QUEUE


@dataclass(frozen=True)
class ConsumerStores:
    """The stores that one consumer run uses.

    Attributes:
        home: Stores the offsets and retries.
        source: Serves the messages.
    """

    home: StoreTables
    source: StoreTables


class ReplicaChoice:
    """Applies `--replica` in each poll. `on_failover` is called when another store takes over the offsets."""

    def __init__(
        self, context: JobContext, arguments: ConsumerArguments, on_failover: Callable[[], None]
    ) -> None:
        self._context = context
        self._arguments = arguments
        self._on_failover = on_failover
        self._opened = context.store
        self._chosen: ConsumerStores | None = None

    def choose(self) -> StoreTables:
        """Redirect the context's commits to the master, and return the store that serves the messages."""
        arguments, chosen = self._arguments, self._chosen
        stores = consumer_stores(self._opened, arguments.replica, arguments.group, arguments.topic)
        if chosen is not None and stores.home.uri != chosen.home.uri:
            self._on_failover()
        if chosen is None or (stores.home.uri, stores.source.uri) != (chosen.home.uri, chosen.source.uri):
            self._chosen = chosen = stores
            if stores.source is not stores.home:
                self._context.info(f"Reading messages from the replica at {stores.source.uri}")
        self._context.store = chosen.home
        return chosen.source

    def reset(self) -> None:
        """Return the context to the store that the job was given."""
        self._context.store = self._opened


def consumer_stores(store: StoreTables, replica: str | None, group: str, topic: str | None) -> ConsumerStores:
    """Choose the store that serves a consumer's messages and the one that keeps its offsets, from `--replica`.

    Raises:
        BadInput: If the replica does not exist or does not serve consumers.
    """
    if replica is None:
        return ConsumerStores(store, store)
    if replica == AUTO:
        home = master_store(store) or store
        return ConsumerStores(home, _suggested(home, group, topic))
    source = replica_by_id(store, replica)
    master = master_store(source) or source
    if not allows_consumers(source, master.uri):
        raise BadInput(
            f"--replica is {replica}, but the slave at {source.uri} does not serve consumers (slaveReadEnable is false). "
            "Run `settings set slaveReadEnable=true` on it.",
            code="SLAVE_READ_DISABLED",
        )
    return ConsumerStores(master, source)


def _suggested(home: StoreTables, group: str, topic: str | None) -> StoreTables:
    """Choose a replica for `--replica auto`: as in RocketMQ, a group that lags far behind reads from a slave."""
    snapshot = home.snapshot()
    settings = settings_now(snapshot)
    if not settings["slaveReadEnable"]:
        return home
    config = read_groups(snapshot).get(group, SubscriptionGroupConfig(group))
    position = position_of(snapshot, group, topic)
    lag = read_unverified_log_offsets(snapshot).next_offset - position
    is_slow = lag > memory_bytes() * settings["accessMessageInMemoryMaxRatio"] / 100
    wanted = config.which_broker_when_consume_slowly if is_slow else config.broker_id
    slaves = read_slaves(snapshot)
    uris = (slaves[name].uri for name in _by_preference(str(wanted), slaves))
    # A slave whose log starts after `position` lacks messages that the group needs.
    return first_that_serves(home.spark, uris, home.uri, position) or home


def _by_preference(wanted: str, slaves: Mapping[str, Replica]) -> list[str]:
    """List the slaves to try reading from: the wanted id, the next higher id, then the rest.

    Empty if the wanted id is the master's.

    >>> _by_preference("1", dict.fromkeys(["7", "2", "x"])), _by_preference("0", dict.fromkeys(["1"]))
    (['2', '7', 'x'], [])
    """
    if wanted == MASTERS_ID:
        return []
    first = [name for name in (wanted, str(int(wanted) + 1)) if name in slaves]
    return first + sorted(name for name in slaves if name not in first)


def position_of(snapshot: Snapshot, group: str, topic: str | None) -> int:
    """Return the physical offset of a group's oldest unread message, or the log start if it has no offsets.

    If `topic` is given, only that topic and its retries are considered.
    """
    log_offsets = read_unverified_log_offsets(snapshot)
    offsets = {
        queue: known.next_offset
        for queue, known in read_offsets(snapshot, group, origin=topic).items()
        if topic is None or queue[0] in (topic, RETRY_PREFIX + group)
    }
    if not any(topic in (None, name) for name, _ in offsets):
        return log_offsets.min_offset
    # A group that has read all dispatched messages keeps up.
    dispatched = read_queues(snapshot, offsets)
    waiting = {queue: offset for queue, offset in offsets.items() if offset < dispatched[queue].max_offset}
    if not waiting:
        return log_offsets.next_offset
    offset = F.col("queue_offset")
    places = [
        F.struct(
            F.lit(name).alias("topic"),
            F.lit(number).alias("queue_id"),
            F.lit(next_).cast("long").alias("queue_offset"),
        )
        for (name, number), next_ in waiting.items()
    ]
    entries = followed_rows(snapshot, CONSUME_QUEUE).where(
        F.col("topic").isin(*{name for name, _ in waiting})
        & offset.between(min(waiting.values()), max(waiting.values()))
        & F.struct("topic", "queue_id", "queue_offset").isin(*places)
    )
    found = entries.agg(F.min("physical_offset")).collect()[0][0]
    return log_offsets.min_offset if found is None else max(found, log_offsets.min_offset)


def memory_bytes() -> int:
    """Return this machine's physical memory."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
