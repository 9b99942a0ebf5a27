"""The operations that send and consume messages."""

from dataclasses import dataclass
from random import Random

from tests.model.deployment import (
    DEAD_LETTERS,
    GROUP,
    KEYS,
    ORDERS,
    RELAY,
    RETRIES,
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
        store = model.master
        # A send would replace a cancelled message, whereas a put's row repeats it.
        replaced = {
            store.log[store.origin_of(at)].number for at, each in store.retained() if not each.changes
        }
        held = [
            each.changes
            for _, each in store.readable()
            if each.shard is not None and (cls is Put or each.number not in replaced)
        ]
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
    def variant(self):
        return self.publisher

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
        wanted = [index for index, each in model.master.waiting(self.publisher) if self.wants(each)]
        model.note_cancelled(f"a {self.publisher} leaves out a cancelled order", wanted, self.publisher)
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
        # A message that is cancelled in another group gets records after its cancellation.
        cancelled = {
            each.number for at, each in model.master.unread(GROUP) if model.master.is_cancelled(at, RELAY)
        }
        single = [number for number in single if number in cancelled] or single
        return cls(chance.choice(single), chance.choice((0, 0, 1))) if single else None

    def apply(self, model, observed):
        [(source, record)] = [pair for pair in model.master.unread(GROUP) if pair[1].number == self.failing]
        store = model.master
        held = store.readers.get(GROUP, Progress()).held
        model.note("a group reads queues that were hidden", held & dict(store.unread(GROUP)).keys())
        model.note("a deleted group resumes", GROUP in store.readers and not store.has_group)
        model.note(
            "a group gets an order that was redriven to it alone",
            any(each.topic == RETRIES for _, each in store.unread(GROUP)),
        )
        model.note_cancelled("a group leaves out a cancelled order", dict(store.waiting(GROUP)), GROUP)
        store.has_group = True
        calls = [each.number for each in model.master.read(GROUP, observed)]
        for topic in (*(SCHEDULE_TOPIC, RETRIES) * self.retries, DEAD_LETTERS):
            source = model.append(
                record,
                topic=topic,
                source=source,
                is_archived=False,
                is_redrive=False,
                route="dead letter",
                queue=None,
            )
        model.note("a message is retried", self.retries)
        model.note("hidden messages count as lag", store.waiting(GROUP))
        lag = expected_lag(store) if store.read_queues < store.write_queues else None
        return Outcome(calls + [self.failing] * self.retries, lag=lag)


@dataclass(frozen=True)
class Redrive(Operation):
    """Each message that is a dead letter, even an archived one, gets one copy, in the order of the originals.

    A cancelled one gets none. A second command, with another predicate and for the failed group alone, appends nothing.

    Attributes:
        all_groups: The copy returns to its topic and queue. Otherwise there is one in the retry topic of each group that
            has failed, although the predicate matches every record of every order.
    """

    name, reads, writes = "redrive", {"queues"}, {"log"}
    all_groups: bool = True

    @property
    def variant(self):
        return "all" if self.all_groups else "failed"

    @staticmethod
    def original(store: Replica, index: int) -> int:
        return store.message_of(index) if store.log[index].is_archived else store.origin_of(index)

    @staticmethod
    def dead_letters(store: Replica) -> list[tuple[int, Record]]:
        dead = store.readable(DEAD_LETTERS) + store.readable(UPSTREAM_DEAD_LETTERS)
        return sorted(pair for pair in dead if not store.is_redriven(pair[0]))

    def pending(self, store: Replica) -> list[int]:
        """Return the newest dead letter that is not cancelled, per message and target."""
        newest = {
            (store.message_of(index), self.all_groups or each.owner): index
            for index, each in self.dead_letters(store)
            if not store.is_cancelled(index, each.owner)
        }
        return list(newest.values())

    @classmethod
    def choose(cls, model, chance):
        step = cls(all_groups=chance.random() < 0.6 or not model.master.has_group)
        return step if step.pending(model.master) else None

    def apply(self, model, observed):
        store = model.master
        for index, each in self.dead_letters(store):
            model.note_cancelled("a redrive leaves out a cancelled dead letter", [index], each.owner)
        pending = sorted((self.original(store, index), index) for index in self.pending(store))
        copy = {"is_archived": False, "is_redrive": True}
        if not (self.all_groups and pending):
            for _, index in pending:
                dead = store.log[index]
                model.append(dead, topic=f"%RETRY%{dead.owner}", source=index, queue=None, **copy)
            return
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
            model.append(store.log[index], topic=ORDERS, source=index, queue=queue, **copy)
