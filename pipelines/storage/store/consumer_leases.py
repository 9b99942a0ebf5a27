"""The rows of `queue_locks` by which the running instances of a consumer group find each other.

Besides its queues, an instance leases one entry per topic. The entry has the queue id -1, and a name such as
`orders?run=5f1c&client=web-1@4711&strategy=AVG`. It is renewed and released like any other lease.
"""

from collections import defaultdict
from dataclasses import dataclass
from urllib.parse import parse_qsl, urlencode

from commitlake.pipelines.storage.rocketmq.names import TRANSACTION_GROUP
from commitlake.pipelines.storage.store.leases import Locks, is_held, read_locks
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import QUEUE_LOCKS

_ENTRY_QUEUE_ID = -1
# Replaces the strategy of a rebalancing instance while it is paused.
PAUSED = "PAUSED"
# The requests of a waiting instance: its filter selects all that the stored one does, or that is not known.
WIDER, OTHER = "wider", "other"


@dataclass(frozen=True)
class GroupInstance:
    """A running consumer of one topic.

    >>> instance = GroupInstance("orders", "5f1c", "web-1@4711", strategy="AVG")
    >>> instance.lock_name
    ('orders?run=5f1c&client=web-1@4711&strategy=AVG', -1)
    >>> GroupInstance.of(instance.lock_name) == instance
    True

    Attributes:
        run: The holder of its leases.
        client: Its client id, or else its host and process id.
        filter_hash: Identifies the filter that it was started with; empty if it has none.
        strategy: Its allocation strategy if it rebalances; otherwise empty.
        cycle_hash: Identifies the work of its service's cycles; empty if it runs none, or no other can do the same.
        request: WIDER or OTHER while it waits to store a filter that may select messages that the stored one skips.
    """

    topic: str
    run: str
    client: str
    filter_hash: str = ""
    strategy: str = ""
    cycle_hash: str = ""
    request: str = ""

    @classmethod
    def of(cls, lock_name: tuple[str, int]) -> GroupInstance | None:
        """Parse the name of an entry. Return None for the name of a queue."""
        if lock_name[1] != _ENTRY_QUEUE_ID:
            return None
        topic, _, query = lock_name[0].rpartition("?")
        values = dict(parse_qsl(query))
        return cls(
            topic,
            *(values.get(key, "") for key in ("run", "client", "filter", "strategy", "cycle", "request")),
        )

    @property
    def takes_share(self) -> bool:
        """Whether the rebalancing instances leave a share of the queues to this one."""
        return self.strategy not in ("", PAUSED)

    @property
    def lock_name(self) -> tuple[str, int]:
        values = {
            "run": self.run,
            "client": self.client,
            "filter": self.filter_hash,
            "strategy": self.strategy,
            "cycle": self.cycle_hash,
            "request": self.request,
        }
        query = urlencode({key: value for key, value in values.items() if value}, safe="@")
        return f"{self.topic}?{query}", _ENTRY_QUEUE_ID


def instances_in(locks: Locks) -> list[GroupInstance]:
    """Return the instances whose entries are among some leases."""
    return [instance for name in locks if (instance := GroupInstance.of(name)) is not None]


def leased_topic(lock_name: tuple[str, int]) -> str:
    """Return the topic whose messages the holder of a lease reads.

    >>> [leased_topic((name, 0)) for name in ("orders", "orders@a/b", "%RETRY%g/orders")]
    ['orders', 'orders', 'orders']
    """
    instance = GroupInstance.of(lock_name)
    return lock_name[0].partition("@")[0].rpartition("/")[2] if instance is None else instance.topic


def holder_names(locks: Locks) -> dict[str, str]:
    """Name each holder of some leases by its client, or by its run id if it has no entry."""
    return {lock.holder: lock.holder for lock in locks.values()} | {
        instance.run: instance.client for instance in instances_in(locks)
    }


def running_groups(snapshot: Snapshot, now_ms: int) -> list[str]:
    """List the consumer groups that have a valid lease."""
    if not snapshot.store.has_table(QUEUE_LOCKS):
        return []
    groups = {row.group for row in snapshot.rows(QUEUE_LOCKS)} - {TRANSACTION_GROUP}
    return [group for group in sorted(groups) if queue_holders(snapshot, group, now_ms)]


def queue_holders(snapshot: Snapshot, group: str, now_ms: int) -> dict[tuple[str, str, int], str]:
    """Name the holders of a group's valid leases, by broadcasting client (or empty text), topic and queue id.

    A retry queue is leased per original topic, so it can have several holders. Commas separate them.
    """
    if not snapshot.store.has_table(QUEUE_LOCKS):
        return {}
    locks = read_locks(snapshot, group)
    valid = {lock for lock in {*locks.values()} if is_held(snapshot.store, lock, now_ms)}
    names, holders = holder_names(locks), defaultdict(set)
    for (name, queue_id), lock in locks.items():
        if lock in valid and queue_id != _ENTRY_QUEUE_ID:
            queue_name, _, client_id = name.partition("@")
            holders[client_id, queue_name.partition("/")[0], queue_id].add(names[lock.holder])
    return {queue: ", ".join(sorted(each)) for queue, each in holders.items()}
