"""The operations that remove data."""

from dataclasses import dataclass, replace

from tests.model.deployment import BINLOG, CANCELLATIONS, ORDERS, SYNCED, Deployment, Replica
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

    It first appends again each of their cancellations whose message has a record in a later segment.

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
        is_known = not any(model.master.skipped(group) for group in model.master.groups)
        return replace(step, waits=is_known and chance.random() < 0.5)

    @staticmethod
    def needed_cancellations(store: Replica, start: int) -> list[int]:
        staying = [(store.origin_of(index), each) for index, each in store.retained() if index >= start]
        origins = {origin for origin, each in staying if each.topic != CANCELLATIONS}
        newest = {
            (store.origin_of(index), each.cancelled_in): index
            for index, each in store.retained()
            if each.topic == CANCELLATIONS
        }
        return sorted(index for (origin, _), index in newest.items() if index < start and origin in origins)

    def new_start(self, model: Deployment) -> int:
        log, start, replicated = model.master.log, model.master.start, model.replicated_to()
        # A failover would make the source of an unreplicated copy pending again.
        needed = [
            each.source for each in log[replicated:] if each.source is not None and each.source >= start
        ]
        # A reader is past a segment's padding only once it has a record of the next segment.
        limit = min(replicated - 1, model.materialized_to() - 1, *needed)
        for group in model.master.groups if self.waits else ():
            limit = min([limit, *(index for index, _ in model.master.waiting(group))])
        segments = model.master.segments()
        for end in range(start + 1, limit + 1):
            if segments[end] != segments[end - 1]:
                if log[end - 1].day > model.day - self.days:
                    break
                start = end
        return start

    def apply(self, model, observed):
        while needed := self.needed_cancellations(model.master, start := self.new_start(model)):
            model.note("retention appends a cancellation again")
            for index in needed:
                model.cancel(index, model.master.log[index].cancelled_in)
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
