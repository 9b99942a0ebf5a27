"""The operations that copy a store, or replace the master with a copy."""

from copy import deepcopy
from dataclasses import dataclass, replace

from tests.model.deployment import Deployment, Progress, Replica, Schema, common_length
from tests.model.operations.base import STORE, Operation, Outcome


@dataclass(frozen=True)
class Replicate(Operation):
    """The slave follows the master. It is a new store if there is none, or if the records that it needs have expired."""

    name, reads, writes = "replicate", STORE, {"replicas"}
    slave: str

    @classmethod
    def choose(cls, model, chance):
        master, slave = model.master, model.slave
        if slave is None or common_length(slave.log, master.log) <= master.start > 0:
            return cls(f"store-{model.day:04}") if master.log else None
        return cls(slave.name)

    def apply(self, model, observed):
        master, slave = model.master, model.slave
        if slave is None or slave.name != self.slave:
            slave = model.slave = Replica(self.slave, master.log[: master.start], master.start)
            model.note("a slave is created after messages have expired", master.orders_start)
        common = common_length(slave.log, master.log)
        model.note("a former master loses records", slave.log[common:])
        slave.truncated += slave.log[common:]
        slave.log[common:] = master.log[common:]
        slave.archived, slave.schemas = dict(master.archived), master.schemas
        # A former master keeps its offsets for queues that the new one has never read.
        slave.readers = {
            name: replace(each, held=each.held - slave.readers.get(name, Progress()).delivered)
            for name, each in master.readers.items()
        }
        slave.read_queues, slave.write_queues = master.read_queues, master.write_queues
        slave.resized_at, slave.has_group = master.resized_at, master.has_group
        model.has_rejoined = True
        model.apply_erasures(slave, master.erasures)
        model.complete_erasures(slave)


@dataclass(frozen=True)
class Recovery(Operation):
    """Another store becomes the master. As the manual asks, the operator repeats the erasures that it lacks.

    Attributes:
        erased_again: The people of those erasures.
        schemas: The schema versions that it lacks, which are recorded again too.
    """

    erased_again: frozenset[int]
    schemas: tuple[Schema, ...]

    @staticmethod
    def missing(model: Deployment, store: Replica) -> tuple[frozenset[int], tuple[Schema, ...]]:
        lost = [each for each in model.master.erasures if each not in store.erasures]
        return frozenset(person for each in lost for person in each.people), tuple(
            model.schemas[store.schemas :]
        )

    def catch_up(self, model: Deployment) -> Outcome:
        model.master.schemas = len(model.schemas)
        return Outcome(completed=model.erase(self.erased_again, purge=True) if self.erased_again else set())


@dataclass(frozen=True)
class Promote(Recovery):
    """The slave is promoted. The old master is fenced and can rejoin, or it is lost.

    Unless the rest of the old master is copied, the promotion needs `accept_loss`.

    Attributes:
        is_copied: Whether the rest of a fenced master can be read, so that the slave gets it.
    """

    name, reads, writes = "promote", {"replicas"}, {*STORE, "replicas"}
    is_fenced: bool
    is_copied: bool = False

    @classmethod
    def choose(cls, model, chance):
        if model.slave is None or not model.has_rejoined:
            return None
        (people, schemas), is_fenced = cls.missing(model, model.slave), chance.random() < 0.7
        # A slave whose next records have expired cannot copy them.
        has_gap = common_length(model.slave.log, model.master.log) <= model.master.start > 0
        if is_fenced and not has_gap and chance.random() < 0.3:
            return cls(frozenset(), (), is_fenced, is_copied=True)
        return cls(frozenset() if is_fenced else people, schemas, is_fenced)

    def apply(self, model, observed):
        if self.is_copied:
            model.note("a promotion copies the rest of the log", len(model.master.log) > len(model.slave.log))
            Replicate(model.slave.name).apply(model, observed)
        old, model.master = model.master, replace(model.slave, is_promoted=True)
        model.slave, model.has_rejoined = (old, False) if self.is_fenced else (None, True)
        if self.is_fenced:
            model.note(
                "a promotion meets an unreplicated erasure", len(old.erasures) > len(model.master.erasures)
            )
            model.apply_erasures(model.master, old.erasures)
        model.events.append((model.day, "a failover"))
        model.note("a master is lost", not self.is_fenced)
        return self.catch_up(model)


@dataclass(frozen=True)
class Backup(Operation):
    """The master updates its backup, or starts one that replaces an earlier master's."""

    name, reads, writes = "backup", {*STORE, "replicas"}, {"backup"}
    to: str

    @classmethod
    def choose(cls, model, chance):
        is_update = model.backup_of == model.master.name
        return cls(model.backup.name if is_update else f"backup-{model.day:04}") if model.master.log else None

    def apply(self, model, observed):
        model.backup, model.backup_of = replace(deepcopy(model.master), name=self.to), model.master.name


@dataclass(frozen=True)
class Restore(Recovery):
    """The master and its slave are lost, and the backup is copied to a new location."""

    name, reads, writes = "restore", {"backup"}, {*STORE, "replicas"}
    to: str

    @classmethod
    def choose(cls, model, chance):
        return cls(*cls.missing(model, model.backup), f"store-{model.day:04}") if model.backup else None

    def apply(self, model, observed):
        model.master, model.slave, model.has_rejoined = (
            replace(deepcopy(model.backup), name=self.to),
            None,
            True,
        )
        model.events.append((model.day, "a restore"))
        model.note("an erasure is repeated after a restore", self.erased_again)
        return self.catch_up(model)
