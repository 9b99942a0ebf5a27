"""The operations that send and consume messages."""

from dataclasses import dataclass
from random import Random

from tests.model.deployment import (
    DEAD_LETTERS,
    GROUP,
    KEYS,
    ORDERS,
    SYNCED,
    UPSTREAM_DEAD_LETTERS,
    Change,
    Deployment,
    Progress,
    Record,
    Replica,
    UpstreamTopic,
)
from tests.model.log import SCHEDULE_TOPIC
from tests.model.operations.base import Operation, Outcome
from tests.model.operations.metadata import expected_lag

Message = tuple[Change, ...]


def new_messages(model: Deployment, chance: Random, count: int) -> tuple[Message, ...]:
    """Invent messages. Some hold several people's changes, and some have a value that needs a wider schema."""
    first, schema = model.next_number, model.schemas[-1]

    def change(number: int, key: int) -> Change:
        amount = 10**schema.digits if chance.random() < 0.1 else chance.randrange(1_000)
        amount, quantity = (1, amount) if (number + key) % 2 else (amount, 1)
        return Change(number, key, amount, chance.random() < 0.2, schema.extras, quantity=quantity)

    return tuple(
        tuple(change(number, key) for key in chance.sample(range(KEYS), chance.choice((1, 1, 2))))
        for number in range(first, first + count)
    )


@dataclass(frozen=True)
class Put(Operation):
    """Orders are put. If some are `repeated` from earlier steps, their topic is unique meanwhile, and leaves those out."""

    name, reads, writes = "put", {"queues"}, {"log"}
    messages: tuple[Message, ...]
    repeated: tuple[Message, ...] = ()

    @classmethod
    def choose(cls, model, chance):
        held = [each.changes for _, each in model.master.readable() if each.shard is not None]
        return cls(new_messages(model, chance, chance.randint(4, 6)), (*held[:1], *held[-1:]))

    def apply(self, model, observed):
        if self.repeated:
            model.note(f"a {self.name} repeats messages")
            model.note("a repeat meets a promoted store", model.master.is_promoted)
            model.note("a repeat follows an erasure", model.master.erasures)
            model.note("a put with repeats is killed", self.kill is not None)
        for message in self.messages:
            model.produced += message
            shard = message[0].key
            model.append(Record(message, queue=shard % model.master.write_queues, shard=shard))


@dataclass(frozen=True)
class Drain(Put):
    """An application sends `messages`, some in transactions, to an inbox that belongs to no store. The master drains it."""

    name = "drain"


@dataclass(frozen=True)
class Archive(Operation):
    """Producers send `messages` to the brokers in turn, and `archive` copies the topic and its dead letters.

    Attributes:
        expiring: Sent first. The brokers then delete all that they have of these topics.
        dead_letter: The number of a message on which one of the cluster's consumers fails.
    """

    name, reads, writes = "archive", {"erasures", "queues"}, {"log", "positions", "cluster"}
    messages: tuple[Message, ...]
    expiring: tuple[Message, ...] = ()
    dead_letter: int | None = None

    @classmethod
    def choose(cls, model, chance):
        expiring = 2 if ORDERS in model.master.archived and chance.random() < 0.3 else 0
        messages = new_messages(model, chance, expiring + 5)
        dead_letter = messages[expiring][0].number if chance.random() < 0.4 else None
        return cls(messages[expiring:], messages[:expiring], dead_letter)

    def apply(self, model, observed):
        orders = model.upstream[ORDERS]
        model.produced += [change for message in (*self.expiring, *self.messages) for change in message]
        orders.records += map(Record, self.expiring)
        for name in model.upstream.keys() - SYNCED if self.expiring else ():
            model.upstream[name].start = len(model.upstream[name].records)
        orders.records += map(Record, self.messages)
        for message in self.messages:
            if message[0].number == self.dead_letter:
                dead = Record(message, UPSTREAM_DEAD_LETTERS, route="archived dead letter")
                model.upstream.setdefault(UPSTREAM_DEAD_LETTERS, UpstreamTopic()).records.append(dead)
        lost = sum(model.archive(name) for name in model.upstream if name not in SYNCED)
        model.note("messages expire upstream", lost)
        return Outcome(lost=lost)


@dataclass(frozen=True)
class Publish(Operation):
    """A replay or a relay sends the orders to the archived topic. A killed replay has sent all, and recorded nothing."""

    name, reads, writes = "publish", {"log", "queues"}, {"positions", "cluster"}
    publisher: str

    @classmethod
    def choose(cls, model, chance):
        step = cls(chance.choice(("replay", "replay", "relay")))
        return step if any(step.wants(each) for _, each in model.master.unread(step.publisher)) else None

    @property
    def can_be_killed(self):
        return self.publisher == "replay"

    def wants(self, record: Record) -> bool:
        return not record.is_archived or (self.publisher == "replay" and "replay" not in record.publishers)

    def apply(self, model, observed):
        former = {"replay", model.slave and model.slave.name}
        has_echo = any(
            each.is_archived and former <= each.publishers for _, each in model.master.unread("replay")
        )
        model.note("a promoted store replays past its own copies", has_echo and self.publisher == "replay")
        model.note(f"a {self.publisher} runs")
        sent = model.master.read(self.publisher, observed, self.wants) * (1 if self.kill is None else 2)
        sent.sort(key=lambda record: record.number)
        model.upstream[ORDERS].records += [
            Record(
                each.changes,
                publishers=each.publishers | {self.publisher, model.master.name},
                route="published copy",
            )
            for each in sent
        ]
        return Outcome([each.number for each in sent])


@dataclass(frozen=True)
class Consume(Operation):
    """A listener fails on the message `failing`, which becomes a dead letter after `retries` retries."""

    name, reads, writes = "consume", {"queues"}, {"log", "positions", "groups"}
    failing: int
    retries: int = 0

    @classmethod
    def choose(cls, model, chance):
        unread = [each.number for _, each in model.master.unread(GROUP)]
        skipped = [each.number for _, each in model.master.skipped(GROUP)]
        # One record fails, because the failures of several queues are appended in no particular order.
        single = [number for number in unread if (unread + skipped).count(number) == 1]
        return cls(chance.choice(single), chance.choice((0, 0, 1))) if single else None

    def apply(self, model, observed):
        [(source, record)] = [pair for pair in model.master.unread(GROUP) if pair[1].number == self.failing]
        store = model.master
        held = store.readers.get(GROUP, Progress()).held
        model.note("a group reads queues that were hidden", held & dict(store.unread(GROUP)).keys())
        model.note("a deleted group resumes", GROUP in store.readers and not store.has_group)
        store.has_group = True
        calls = [each.number for each in model.master.read(GROUP, observed)]
        for topic in (*(SCHEDULE_TOPIC, f"%RETRY%{GROUP}") * self.retries, DEAD_LETTERS):
            source = model.append(
                record, topic=topic, source=source, is_archived=False, route="dead letter", queue=None
            )
        model.note("a message is retried", self.retries)
        model.note("hidden messages count as lag", store.waiting(GROUP))
        lag = expected_lag(store) if store.read_queues < store.write_queues else None
        return Outcome(calls + [self.failing] * self.retries, lag=lag)


@dataclass(frozen=True)
class Redrive(Operation):
    """All dead letters, the archived ones too, return to their topic and queue in the order of their originals.

    Each is redriven once: a second command, with another predicate and for the failed group alone, appends nothing.
    """

    name, reads, writes = "redrive", {"queues"}, {"log"}

    @staticmethod
    def original(store: Replica, index: int) -> int:
        """Return the position of a dead letter's original. An archived one is found by its id, while the log has it."""
        record = store.log[index]
        if not record.is_archived:
            return store.origin_of(index)
        same = (at for at, each in store.readable() if each.number == record.number and each.source is None)
        return next(same, index)

    @staticmethod
    def pending(store: Replica) -> list[tuple[int, Record]]:
        claimed = {each.source for each in store.log}
        dead = store.readable(DEAD_LETTERS) + store.readable(UPSTREAM_DEAD_LETTERS)
        return sorted(pair for pair in dead if pair[0] not in claimed)

    @classmethod
    def choose(cls, model, chance):
        return cls() if cls.pending(model.master) else None

    def apply(self, model, observed):
        store = model.master
        pending = sorted((self.original(store, index), index) for index, _ in self.pending(store))
        originals = [store.log[origin] for origin, _ in pending]
        # After a change of the queues, or without an original, only each key's messages must share a queue.
        is_known = pending[0][0] >= max(store.start, store.resized_at) and all(
            each.queue is not None for each in originals
        )
        places = {(each.shard, each.queue) for each in originals if each.queue is not None}
        model.note("a redrive meets a key in two queues", len(dict(places)) < len(places))
        model.note("a redrive returns a message to its queue", is_known)
        for (_, index), original in zip(pending, originals, strict=True):
            queue = original.queue if is_known else None
            model.append(store.log[index], topic=ORDERS, source=index, is_archived=False, queue=queue)
