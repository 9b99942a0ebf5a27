"""The operation that keeps a lake of the cluster's JSON and Debezium topics."""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

from tests.model.deployment import CDC, EVENTS, KEYS, SYNCED, Deployment, Record, UpstreamTopic
from tests.model.events import EVENTS_TABLE, Event, EventTable
from tests.model.feed import DEBEZIUM_FEED, DebeziumFeed, changes_in
from tests.model.operations.database import MAX_EXTRAS, debezium_messages
from tests.model.operations.maintenance import Maintain
from tests.model.operations.messaging import Message


@dataclass(frozen=True)
class Sync(Maintain):
    """Debezium sends `changes` and producers send `events`. A round applies them, and runs the day's maintenance.

    After a failover or restore it takes the lake over, and archives again what the new master lacks.
    """

    name, reads, writes = "sync", Maintain.reads, {*Maintain.writes, "positions", "schemas"}
    changes: tuple[Message, ...]
    events: tuple[Message, ...]
    take_over: bool = False

    @classmethod
    def choose(cls, model, chance):
        if any(target.is_behind(model.master) for target in model.lake.values()):
            return None
        sent = {name: changes_in(model.upstream.get(name, UpstreamTopic()).records, name) for name in SYNCED}
        take_over = any(target.owner != model.master.name for target in model.lake.values())
        changes = tuple(debezium_messages(model, sent[CDC], chance))
        is_idle = sent[EVENTS] and not take_over and chance.random() < 0.2
        events = () if is_idle else tuple(_events(changes[-1][0].number + 1, sent[EVENTS], chance))
        return cls(changes, events, take_over)

    def apply(self, model, observed):
        for name, messages in zip(SYNCED, (self.changes, self.events), strict=True):
            topic = model.upstream.setdefault(name, UpstreamTopic())
            model.note(
                "sync archives messages again", model.master.archived.get(name, 0) < len(topic.records)
            )
            model.produced += [change for message in messages for change in message]
            topic.records += [Record(message, name) for message in messages]
            model.archive(name)
        self._refresh(model)
        outcome = super().apply(model, observed)
        model.note("sync completes an erasure", outcome.completed)
        return outcome

    def _refresh(self, model: Deployment) -> None:
        store = model.master
        table = model.targets.setdefault(EVENTS_TABLE, EventTable(False, store.name))
        feed = model.targets.setdefault(DEBEZIUM_FEED, DebeziumFeed(False, store.name))
        is_lost = self.take_over and feed.has_diverged(store)
        model.note("sync takes over a lake with lost messages", is_lost)
        model.situations |= table.situations(store) | feed.situations(store, is_lost)
        for target in (table, feed):
            target.refresh(store, model.schemas[-1])
            if self.take_over:
                target.apply_missed_erasures(store)
                model.exempt(change for _, change in target.rows)


def _events(first: int, sent: list[Event], chance: Random) -> Iterator[Message]:
    """Invent events. Some add a field or, after the first round, have a value that needs another type."""
    extras = sent[-1].extras if sent else 0
    for number in range(first, first + 4):
        extras += extras < MAX_EXTRAS and chance.random() < 0.2
        has_fraction, has_text = (bool(sent) and chance.random() < 0.15 for _ in range(2))
        key, amount = chance.randrange(KEYS), chance.randrange(1_000)
        yield (Event(number, key, amount, extras=extras, has_fraction=has_fraction, has_text=has_text),)
