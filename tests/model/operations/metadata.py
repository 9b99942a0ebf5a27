"""The operations that change the topic of the orders, or its consumer group."""

from dataclasses import dataclass

from tests.model.deployment import GROUP, ORDERS, Replica
from tests.model.operations.base import Operation, Outcome

MAX_QUEUES = 6


def expected_lag(store: Replica) -> range:
    """Return the possible lags of the group. Messages that expired unread count until the group runs again."""
    if not store.has_group:
        return range(1)
    waiting = sum(each.topic == ORDERS for _, each in store.waiting(GROUP))
    is_exact = store.orders_start == 0 and not store.is_promoted
    return range(waiting, (waiting if is_exact else len(store.log)) + 1)


@dataclass(frozen=True)
class Resize(Operation):
    """The orders get another number of write queues. The read queues follow, at once or in a later step.

    They never shrink, because the model does not know the queues of archived messages.
    """

    name, reads, writes = "resize", {"groups"}, {"queues"}
    read_queues: int
    write_queues: int

    @classmethod
    def choose(cls, model, chance):
        read, write = model.master.read_queues, model.master.write_queues
        if write > read:
            return cls(write, write)
        write = chance.choice([count for count in range(1, MAX_QUEUES + 1) if count != write])
        return cls(chance.choice((read, max(read, write))), write)

    def apply(self, model, observed):
        store = model.master
        unread = store.waiting(GROUP) if store.has_group else []
        moves_keys = any(
            each.queue is not None
            and each.shard % store.write_queues == each.queue != each.shard % self.write_queues
            for _, each in unread
        )
        model.note("a key with unread messages moves", moves_keys)
        model.note("the write queues shrink", self.write_queues < store.write_queues)
        store.read_queues, store.write_queues = self.read_queues, self.write_queues
        store.resized_at = len(store.log)
        return Outcome(lag=expected_lag(store), warns=moves_keys or self.write_queues > self.read_queues)


@dataclass(frozen=True)
class DeleteGroup(Operation):
    """The group has no lag until a consumer creates it again, and then resumes where it stopped."""

    name, writes = "delete_group", {"groups"}

    @classmethod
    def choose(cls, model, chance):
        return cls() if model.master.has_group else None

    def apply(self, model, observed):
        model.master.has_group = False
        model.note("a group with lag is deleted", model.master.waiting(GROUP))
        return Outcome(lag=expected_lag(model.master))
