"""The changes of the source databases, as Canal and Debezium send them."""

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random

from tests.model.deployment import BINLOG, PEOPLE, Change, Deployment, Record
from tests.model.feed import (
    ACCOUNTS,
    FEED,
    TABLES,
    VISITS,
    Feed,
    RowChange,
    Statement,
    added_columns,
    changes_in,
    database,
)
from tests.model.operations.base import Operation
from tests.model.operations.messaging import Message

# Messages have a fixed size, and Debezium's describe each column twice.
MAX_EXTRAS = 6


@dataclass(frozen=True)
class Binlog(Operation):
    """Both tables change, and Canal's messages are put. The first such step also creates the feed."""

    name, writes = "binlog", {"binlog"}
    messages: tuple[Message, ...]

    @classmethod
    def choose(cls, model, chance):
        # An erasure keeps other people's rows only for a feed that the store knows of.
        is_unknown = model.targets.keys() - model.targets_of(model.master).keys() >= {FEED}
        logged = changes_in(model.master.log)
        return None if is_unknown and not logged else cls(tuple(_statements(model, logged, chance)))

    def apply(self, model, observed):
        for message in self.messages:
            model.produced += message
            model.append(Record(message, BINLOG))
        if FEED not in model.targets:
            model.targets[FEED] = Feed(False, model.master.name)
            model.targets[FEED].refresh(model.master, model.schemas[-1])


def debezium_messages(model: Deployment, logged: Sequence[Change], chance: Random) -> Iterator[Message]:
    """Change both tables. Each row has its own message, and a key update is a deletion and an insert at one position."""
    for statement in _statements(model, logged, chance, numbers_rows=True):
        for index, change in enumerate(statement):
            if isinstance(change, RowChange):
                change = replace(change, position=(statement[0].number, index))
            if change.table == ACCOUNTS and change.kind == "a key update":
                yield (replace(change, key=change.former.key, is_deletion=True),)
                change = change.row
            yield (change,)


def _statements(
    model: Deployment, logged: Sequence[Change], chance: Random, numbers_rows: bool = False
) -> Iterator[Message]:
    """Yield the changes of each statement. With `numbers_rows`, those of different rows have different numbers."""
    rows, numbers = database(logged, model.master), itertools.count(model.next_number)
    extras = {table: added_columns(logged, table) for table in TABLES}
    if not logged:
        yield from ((Statement(next(numbers), table=table),) for table in TABLES)
    for table in chance.sample([ACCOUNTS, ACCOUNTS, ACCOUNTS, VISITS, VISITS], 5):
        if table == ACCOUNTS and chance.random() < 0.2 and extras[table] < MAX_EXTRAS:
            extras[table] += 1
            yield (Statement(next(numbers), extras=extras[table]),)
        own = numbers if numbers_rows else itertools.repeat(next(numbers))
        message = tuple(_statement(rows, table, own, extras[table], chance))
        rows += Counter(each.row for each in message if not each.is_deletion)
        rows -= Counter(each.former for each in message)
        yield message


def _statement(
    rows: Counter[RowChange], table: str, numbers: Iterator[int], extras: int, chance: Random
) -> Iterator[RowChange]:
    """Insert, update or delete up to three rows. Identical ones change together, and a key keeps its person."""
    own, count = [row for row in rows if row.table == table], chance.choice((1, 2, 2, 3))
    taken = {row.key for row in own}

    def free_key(person: int) -> int:
        taken.add(key := next(key for key in itertools.count(person, PEOPLE) if key not in taken))
        return key

    def change(key: int, is_deletion: bool = False, former: RowChange | None = None) -> RowChange:
        return RowChange(next(numbers), key, chance.randrange(1_000), is_deletion, extras, table, former)

    kind = chance.choice(("insert", "update", "move", "delete")) if len(own) > count else "insert"
    if kind == "insert":
        for person in chance.sample(range(PEOPLE), count):
            yield from [change(free_key(person))] * (chance.choice((1, 2)) if table == VISITS else 1)
        return
    for row in chance.sample(own, count):
        yield from [
            change(free_key(row.person) if kind == "move" else row.key, kind == "delete", row)
        ] * rows[row]
