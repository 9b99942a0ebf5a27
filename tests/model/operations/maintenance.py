"""The operations that remove data."""

from dataclasses import dataclass, replace

from tests.model.deployment import BINLOG, GROUP, ORDERS, SEGMENT_RECORDS, SYNCED, Deployment
from tests.model.operations.base import TARGETS, Operation, Outcome


@dataclass(frozen=True)
class Erase(Operation):
    name, reads, writes = "erase", {"schemas", "replicas"}, {"log", "binlog", "erasures", *TARGETS}
    person: int
    purge: bool = True

    @classmethod
    def choose(cls, model, chance):
        found = [change for record in model.searchable() for change in record.remaining]
        found += [change for target in model.targets_of(*model.stores).values() for _, change in target.rows]
        found = [change for change in found if change.person is not None]
        if not found or not model.has_rejoined:
            return None
        return cls(chance.choice(found).person, chance.random() < 0.6)

    def apply(self, model, observed):
        return Outcome(completed=model.erase(frozenset({self.person}), self.purge))


@dataclass(frozen=True)
class Maintain(Operation):
    """`maintain` compacts the store and its targets, and completes the erasures that are due."""

    name, reads, writes = "maintain", {"replicas"}, {"log", "binlog", "erasures", *TARGETS}

    @classmethod
    def choose(cls, model, chance):
        return cls() if model.master.log else None

    def apply(self, model, observed):
        completed = model.complete_erasures(model.master)
        model.note("maintain completes an erasure", completed)
        model.master.expire_remainders()
        return Outcome(completed=completed)


@dataclass(frozen=True)
class Cut(Operation):
    """With a short history, a running job merges the log's files and deletes the earlier versions. No row changes."""

    name, writes = "cut", {"log", "positions", "erasures"}

    @classmethod
    def choose(cls, model, chance):
        return cls() if model.master.log else None

    def apply(self, model, observed):
        return None


@dataclass(frozen=True)
class ExpireTopic(Maintain):
    """`maintain` also expires the messages of a topic that are at least `days` old, before their segments."""

    name = "expire_topic"
    days: int
    topic: str = ORDERS

    @classmethod
    def choose(cls, model, chance):
        topics = [ORDERS, *(topic for topic in (BINLOG, *SYNCED) if model.master.readable(topic))]
        step = cls(chance.randint(1, 6), chance.choice(topics))
        foreign = model.targets.keys() - model.targets_of(model.master).keys()
        # The model could not place the rows of lost records relative to an offset inside a segment.
        is_ambiguous = any(model.targets[name].has_diverged(model.master) for name in foreign)
        return step if step.expiring(model) and not is_ambiguous else None

    def expiring(self, model: Deployment) -> list[int]:
        end = min(model.replicated_to(), model.materialized_to(self.topic))
        return [
            index
            for index, each in model.master.readable(self.topic)
            if index < end and each.day <= model.day - self.days
        ]

    def apply(self, model, observed):
        for index in self.expiring(model):
            model.master.log[index] = replace(model.master.log[index], is_expired=True)
        return super().apply(model, observed)


@dataclass(frozen=True)
class Retention(Maintain):
    """`maintain` also deletes the segments that are at least `days` old.

    Attributes:
        waits: The period is a setting, so retention waits for the groups. With `--retention-hours` it does not.
    """

    name = "retention"
    days: int
    waits: bool = False

    @classmethod
    def choose(cls, model, chance):
        step = cls(chance.randint(1, 6))
        start = step.new_start(model)
        # Retention does not wait for an earlier master's lake, and `sync` does not continue one after a gap.
        passes_lake = any(target.position_in(model.master) <= start for target in model.lake.values())
        if start <= model.master.start or passes_lake:
            return None
        # The model does not know whether a group has passed the orders that expired unread on an earlier master.
        is_known = not any(model.master.skipped(group) for group in step.awaited(model))
        return replace(step, waits=is_known and chance.random() < 0.5)

    @staticmethod
    def awaited(model: Deployment) -> set[str]:
        """Return the subscribed groups, unless they are deleted. Here, a group subscribes by its first read."""
        return model.master.readers.keys() & {"relay", *([GROUP] if model.master.has_group else [])}

    def new_start(self, model: Deployment) -> int:
        log, start, replicated = model.master.log, model.master.start, model.replicated_to()
        # A failover would make the source of an unreplicated copy pending again.
        needed = [
            each.source for each in log[replicated:] if each.source is not None and each.source >= start
        ]
        # A reader is past a segment's padding only once it has a record of the next segment.
        limit = min(replicated - 1, model.materialized_to() - 1, *needed)
        for group in self.awaited(model) if self.waits else ():
            limit = min([limit, *(index for index, _ in model.master.waiting(group))])
        while (end := start + SEGMENT_RECORDS) <= limit and log[end - 1].day <= model.day - self.days:
            start = end
        return start

    def apply(self, model, observed):
        start = self.new_start(model)
        model.note("retention waits for a group", start < replace(self, waits=False).new_start(model))
        model.master.start = start
        return super().apply(model, observed)


@dataclass(frozen=True)
class Purge(Retention):
    """`maintain --purge` deletes the replaced files at once, and the segments that are at least `days` old, if any."""

    name = "purge"

    @classmethod
    def choose(cls, model, chance):
        return super().choose(model, chance) or (cls(model.day + 1) if model.master.log else None)

    def apply(self, model, observed):
        model.note("a purge deletes segments", self.new_start(model) > model.master.start)
        return super().apply(model, observed)
