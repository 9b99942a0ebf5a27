"""The operations on schemas and materialized tables."""

from dataclasses import dataclass, replace
from typing import ClassVar

from tests.model.deployment import LOST_ROWS, ORDERS, Deployment, Schema, Target
from tests.model.feed import FEED
from tests.model.operations.base import TARGETS, Operation

MAX_DIGITS = 38


@dataclass(frozen=True)
class ChangeSchema(Operation):
    """The amount and quantity are widened, a field is added, or both."""

    name, writes, can_be_killed = "change_schema", {"schemas"}, False
    schema: Schema

    @classmethod
    def choose(cls, model, chance):
        last, (digits, extras) = model.schemas[-1], chance.choice(((1, 0), (0, 1), (1, 1)))
        schema = Schema(last.digits + digits, last.extras + extras)
        return cls(schema) if schema.digits <= MAX_DIGITS else None

    def apply(self, model, observed):
        model.schemas.append(self.schema)
        model.master.schemas = len(model.schemas)


def refresh(model: Deployment, name: str, is_rebuild: bool) -> None:
    """Refresh a target from the master, and note the situations that it meets."""
    store = model.master
    if name == FEED:
        model.situations |= model.targets[name].situations(store, is_rebuild)
        model.targets[name].refresh(store, model.schemas[-1])
        return
    target = model.targets.setdefault(name, Target(name == "upsert", store.name, erased_through=model.day))
    position, earlier = target.position_in(store), target.schema
    model.note(LOST_ROWS, any(index >= position for index, _ in target.rows))
    target.refresh(store, model.schemas[-1])
    older = [store.log[index] for index, _ in target.rows if store.orders_start <= index < position]
    nulls = [index for index, change in target.rows if target.bad_values.null_fields(index, change)]
    model.note(f"the {name} target has a row with a bad value", nulls)
    model.note("a row of an expired message keeps its NULL", any(at < store.orders_start for at in nulls))
    model.note("an upsert skips a message", target.bad_values.skipped)
    if is_rebuild:
        target.optional -= {change for at, change in target.rows if at >= store.orders_start}
        model.note(
            f"a rebuild of the {name} target keeps rows of an erased message",
            any(each.is_erased for each in older),
        )
        model.note(
            "a rebuild keeps rows of expired messages", any(at < store.orders_start for at, _ in target.rows)
        )
    else:
        fixed = [
            each for each in older if not earlier.fits(each.changes) and target.schema.fits(each.remaining)
        ]
        added = [each for each in fixed if target.is_upsert and not earlier.decides(each.changes)]
        model.note(f"a wider schema fills in values of the {name} target", len(fixed) > len(added))
        model.note("a wider schema adds rows to the upsert target", added)
        model.note("a wider schema changes rows of an erased message", any(each.is_erased for each in fixed))
    if target.is_upsert:
        _note_stale_copies(model, target, store.orders_start if is_rebuild else position)


def _note_stale_copies(model: Deployment, target: Target, start: int) -> None:
    """Note the copies that would have changed the target if they counted as new."""
    store, current = model.master, {change.key: (at, change) for at, change in target.rows}
    originals = {each.number for _, each in store.readable() if not each.route}
    for index, copy in store.retained():
        stale = [
            change for change in copy.remaining if change.key in current and current[change.key][1] != change
        ]
        is_last = any(current[change.key][0] < index for change in stale)
        if not (
            copy.route
            and copy.topic == ORDERS
            and index >= start
            and is_last
            and target.schema.decides(copy.changes)
        ):
            continue
        if copy.is_erased:
            model.note("an upsert meets a stale archived copy of an erased message", copy.is_archived)
        elif copy.number in originals:
            model.note(f"an upsert meets a stale {copy.route}")
        elif copy.is_archived and store.is_promoted and store.name not in copy.publishers:
            model.note("an upsert meets a former master's stale copy without its original")


@dataclass(frozen=True)
class Refresh(Operation):
    """`materialize` creates, refreshes or rebuilds the target `name`."""

    reads: ClassVar = {"log", "schemas", "erasures"}
    rebuild: bool = False

    @classmethod
    def choose(cls, model, chance):
        store, target = model.master, model.targets.get(cls.name)
        if target is None:
            return cls() if store.readable() else None
        if target.owner != store.name:
            return None
        is_current = (target.log, target.schema) == (store.log, model.schemas[-1])
        return cls(target.needs_rebuild(store) or is_current or chance.random() < 0.3) if store.log else None

    def apply(self, model, observed):
        refresh(model, self.name, self.rebuild)


class RefreshAppend(Refresh):
    name, writes = "append", {"append"}


class RefreshUpsert(Refresh):
    name, writes = "upsert", {"upsert"}


@dataclass(frozen=True)
class RefreshFeed(Refresh):
    """With `reload`, it also requests a reload of VISITS. There is no MySQL to load from, so the request waits."""

    name, reads, writes = FEED, {"binlog", "erasures"}, {FEED}
    reload: bool = False
    cancel: bool = False

    @classmethod
    def choose(cls, model, chance):
        step = super().choose(model, chance) if FEED in model.targets else None
        length = len(model.master.log)
        if step and model.targets[FEED].awaits_reload and length % 3 == 0:
            return replace(step, cancel=True)
        return step and replace(step, reload=length % 2 == 0)

    def apply(self, model, observed):
        feed = model.targets[FEED]
        feed.awaits_reload = self.reload or (feed.awaits_reload and not self.cancel)
        model.note("a request for a reload is withdrawn", self.cancel)
        super().apply(model, observed)
        feed.awaits_reload |= self.reload  # the request follows every stored message


@dataclass(frozen=True)
class TakeOver(Operation):
    """The master takes over the `targets` of an earlier master, and rebuilds some. `sync` takes over its own."""

    name, reads, writes = "take_over", {"log", "binlog", "schemas", "erasures"}, TARGETS
    targets: tuple[str, ...]
    rebuilt: tuple[str, ...] = ()

    @classmethod
    def choose(cls, model, chance):
        names = sorted(model.targets.keys() - model.targets_of(model.master).keys() - model.lake.keys())
        rebuilt = [
            name for name in names if model.targets[name].needs_rebuild(model.master) or chance.random() < 0.2
        ]
        return cls(tuple(names), tuple(rebuilt)) if names else None

    def apply(self, model, observed):
        erased = {change for erasure in model.master.erasures for change in erasure.changes}
        for name in self.targets:
            had_erased = erased & {change for _, change in model.targets[name].rows}
            model.note("a take-over meets erased rows", had_erased and name not in self.rebuilt)
            refresh(model, name, name in self.rebuilt)
            model.note(
                "a take-over meets an expired remainder",
                model.targets[name].apply_missed_erasures(model.master),
            )
            # Only the predicate, which is not stored, could have found the rows of messages that had already expired.
            model.exempt(change for _, change in model.targets[name].rows)
