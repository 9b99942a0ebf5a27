"""JSON messages without a recorded schema, and the table for which `sync` infers one."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

from tests.model.deployment import EVENTS, Change, Replica, Schema, Target

EVENTS_TABLE = f"lake/{EVENTS}"


@dataclass(frozen=True)
class Event(Change):
    """A flat object. Its `amount` and `code` are integers, unless it has a fraction or a text there."""

    has_fraction: bool = False
    has_text: bool = False


def widened_types(events: Iterable[Event]) -> dict[str, str]:
    """Return the types of the columns for which BIGINT does not hold these events."""
    events = list(events)
    fraction, text = any(each.has_fraction for each in events), any(each.has_text for each in events)
    return ({"amount": "double"} if fraction else {}) | ({"code": "string"} if text else {})


class EventTable(Target):
    """One row per message, with every field. Unlike a recorded schema, an inferred one fits all of them."""

    topic: ClassVar[str] = EVENTS

    def refresh(self, store: Replica, schema: Schema) -> None:
        start = store.start_of(EVENTS)
        self.rows = [(index, event) for index, event in self.rows if index < start]
        self.rows += [(index, each.changes[0]) for index, each in store.readable(EVENTS) if index >= start]
        self.owner, self.log, self.schema = store.name, list(store.log), schema

    def situations(self, store: Replica) -> set[str]:
        """Return the noteworthy combinations that a refresh is about to meet."""
        position, start = self.position_in(store), store.start_of(EVENTS)
        old = [each.changes[0] for each in self.log if each.topic == EVENTS]
        new = [each.changes[0] for index, each in store.readable(EVENTS) if index >= position]
        changed = widened_types(new).keys() - widened_types(old).keys() if old else set()
        met = {f"an inferred schema widens {column}": True for column in changed} | {
            "an inferred schema gains a field": old and new and new[-1].extras > old[-1].extras,
            "an inferred schema widens rows of expired messages": changed
            and any(index < start for index, _ in self.rows),
        }
        return {situation for situation, has_occurred in met.items() if has_occurred}
