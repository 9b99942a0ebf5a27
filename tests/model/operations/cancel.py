"""The operation that cancels orders."""

from collections import defaultdict
from dataclasses import dataclass

from tests.model.deployment import Replica
from tests.model.operations.base import Operation, Outcome
from tests.model.states import OPEN, messages, states


@dataclass(frozen=True)
class Cancel(Operation):
    """The orders with some numbers are cancelled, by their unique keys or by a condition on their keys.

    A message that no selected group could still get is left alone, so a later group or a replay does get it.

    Attributes:
        group: None for every group, including future ones.
    """

    name, reads, writes = "cancel", {"positions", "groups"}, {"log"}
    numbers: tuple[int, ...]
    group: str | None = None
    by_key: bool = False

    @property
    def variant(self):
        return "keys" if self.by_key else self.group or "all"

    @classmethod
    def choose(cls, model, chance):
        store = model.master
        group = chance.choice([None, None, *sorted(store.groups)])
        by_state = defaultdict(set)
        for message in messages(store):
            for name, state in states(store, message).items():
                if group in (None, name):
                    by_state[state].add(store.log[message[0]].number)
        # One order in each state, and a second that waits.
        kinds = [*sorted(by_state), *sorted(by_state.keys() & {"stored", "waiting"})]
        numbers = {chance.choice(sorted(by_state[state])) for state in kinds}
        # The model does not know the state of an order that a group has passed without a call.
        numbers -= {each.number for name in store.groups for _, each in store.skipped(name)}
        step = cls(tuple(sorted(numbers)), group, group is None and chance.random() < 0.5)
        count = len(step.sources(store))
        return step if count and store.has_room_for(count) else None

    def targets(self, store: Replica) -> list[list[int]]:
        return [
            message
            for message in messages(store)
            if store.log[message[0]].number in self.numbers
            and any(
                self.group in (None, name) and state in OPEN for name, state in states(store, message).items()
            )
        ]

    def sources(self, store: Replica) -> list[int]:
        """Return the first record of each lineage that needs a cancellation. A broker's dead letter starts its own."""
        first = {}
        for index in (index for message in self.targets(store) for index in message):
            if store.log[index].has_content and not store.is_cancelled(index, self.group):
                first.setdefault(store.origin_of(index), index)
        return [first[origin] for origin in sorted(first)]

    def apply(self, model, observed):
        store = model.master
        scope = "by key" if self.by_key else "in one group" if self.group else "in all groups"
        model.note(f"orders are cancelled {scope}")
        for message in messages(store):
            for name, state in states(store, message).items():
                is_selected = store.log[message[0]].number in self.numbers and self.group in (None, name)
                model.note(f"a cancellation meets a {state} order", is_selected)
        count = len(self.targets(store))
        for source in self.sources(store):
            model.cancel(source, self.group)
        return Outcome(cancelled=count)
