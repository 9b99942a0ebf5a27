"""The names under which `queue_locks` stores leases, in its columns `topic` and `queue_id`.

A consumer leases its queues (`LeasedQueue`), and one entry per topic by which its group's instances find each other
(`GroupInstance`). A put leases its batch id, as queue 0 of the group CID_RMQ_SYS_TRANS.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from urllib.parse import parse_qsl, urlencode

_ENTRY_QUEUE_ID = -1
_ENTRY_KEYS = ("run", "client", "filter", "strategy", "cycle", "request")
# Replaces the strategy of a rebalancing instance while it is paused.
PAUSED = "PAUSED"
# The requests of a waiting instance: its filter selects all that the stored one does, or that is not known.
WIDER, OTHER = "wider", "other"


@dataclass(frozen=True)
class LeasedQueue:
    """A queue. Each broadcasting client has its own lease on it, as has each original topic of a retry queue."""

    topic: str
    queue_id: int
    client_id: str = ""
    origin: str | None = None

    @classmethod
    def of(cls, lock_name: tuple[str, int]) -> LeasedQueue:
        queue_name, _, client_id = lock_name[0].partition("@")
        topic, _, origin = queue_name.partition("/")
        return cls(topic, lock_name[1], client_id, origin or None)

    @property
    def lock_name(self) -> tuple[str, int]:
        if self.client_id:
            return f"{self.topic}@{self.client_id}", self.queue_id
        return self.topic if self.origin is None else f"{self.topic}/{self.origin}", self.queue_id


@dataclass(frozen=True)
class GroupInstance:
    """A running consumer of one topic.

    >>> GroupInstance("orders", "5f1c", "web-1@4711", strategy="AVG").lock_name
    ('orders?run=5f1c&client=web-1@4711&strategy=AVG', -1)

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
        return cls(topic, *(values.get(key, "") for key in _ENTRY_KEYS))

    @property
    def paused(self) -> GroupInstance:
        """The same instance, but rebalancing instances leave it no share."""
        return replace(self, strategy=self.strategy and PAUSED)

    @property
    def takes_share(self) -> bool:
        """Whether the rebalancing instances leave a share of the queues to this one."""
        return self.strategy not in ("", PAUSED)

    @property
    def lock_name(self) -> tuple[str, int]:
        values = (self.run, self.client, self.filter_hash, self.strategy, self.cycle_hash, self.request)
        query = urlencode([pair for pair in zip(_ENTRY_KEYS, values, strict=True) if pair[1]], safe="@")
        return f"{self.topic}?{query}", _ENTRY_QUEUE_ID


def instances_in(locks: Iterable[tuple[str, int]]) -> list[GroupInstance]:
    """Return the instances whose entries are among some leases."""
    return [instance for name in locks if (instance := GroupInstance.of(name)) is not None]


def leased_topic(lock_name: tuple[str, int]) -> str:
    """Return the topic whose messages the holder of a lease reads."""
    instance, queue = GroupInstance.of(lock_name), LeasedQueue.of(lock_name)
    return (queue.origin or queue.topic) if instance is None else instance.topic


def batch_lock_name(batch_id: str) -> tuple[str, int]:
    return batch_id, 0


def leased_batch(lock_name: tuple[str, int]) -> str:
    return lock_name[0]
