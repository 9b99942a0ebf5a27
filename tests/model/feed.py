"""Two databases with the same two tables, and the change feeds that follow them.

Both delete erased rows without logging that. Canal's messages are put to the topic BINLOG, and its database fails over and
is restored together with the store. Debezium sends to the cluster's topic CDC, so its database outlives any store.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import ClassVar

from tests.model.deployment import BINLOG, CDC, Change, Record, Replica, Schema, Target

FEED, DEBEZIUM_FEED, DATABASE = "feed", "lake/debezium", "shop"
# The first has a primary key, and gains columns. The second has none, and may have identical rows.
TABLES = ACCOUNTS, VISITS = "accounts", "visits"
DEFAULT_EXTRA = -7


@dataclass(frozen=True)
class RowChange(Change):
    """An insert, or the update or deletion of the row `former`. Unless it is a deletion, it is also the resulting row.

    Attributes:
        position: For Debezium, the number of its statement and its index among that statement's rows.
    """

    table: str = ACCOUNTS
    former: RowChange | None = None
    position: tuple[int, int] = field(default=(0, 0), compare=False)

    @property
    def row(self) -> RowChange:
        return replace(self, former=None)

    @property
    def images(self) -> tuple[Change, ...]:
        return (self, self.former) if self.former else (self,)

    @property
    def kind(self) -> str:
        if self.former is None:
            return "an insert"
        return (
            "a deletion"
            if self.is_deletion
            else "an update"
            if self.former.key == self.key
            else "a key update"
        )


@dataclass(frozen=True)
class Statement(Change):
    """CREATE TABLE or, with `extras`, the addition of the last of them. Existing rows get DEFAULT_EXTRA."""

    key: int = 0
    table: str = ACCOUNTS
    person: ClassVar = None

    @property
    def kind(self) -> str:
        return "an added column" if self.extras else "a new table"


def changes_in(log: Iterable[Record], topic: str = BINLOG) -> list[Change]:
    """Return what the database has logged, even if it has since expired or been erased."""
    return [change for record in log if record.topic == topic for change in record.changes]


def added_columns(logged: Iterable[Change], table: str) -> int:
    return max((each.extras for each in logged if each.table == table), default=0)


def _erased_rows(store: Replica) -> set[RowChange]:
    return {each.row for erasure in store.erasures for each in erasure.changes if isinstance(each, RowChange)}


def database(logged: Iterable[Change], store: Replica) -> Counter[RowChange]:
    """Return the rows of both tables after the logged changes and the store's erasures, with the number of each."""
    changes, erased = [each for each in logged if isinstance(each, RowChange)], _erased_rows(store)
    written = Counter(each.row for each in changes if not each.is_deletion and each.row not in erased)
    return written - Counter(each.former for each in changes)


@dataclass
class Feed(Target):
    """The feed's two tables. `rows` has those of both.

    Attributes:
        has_gap: Whether messages have expired before it applied them, so that it may have missed a statement.
        has_lost_messages: Whether it has had a gap, or has followed another log or applied an erasure after messages
            had expired.
        awaits_reload: Whether a reload of VISITS has been requested since the table was last created.
    """

    topic: ClassVar[str] = BINLOG
    label: ClassVar[str] = "Canal feed"
    has_gap: bool = False
    has_lost_messages: bool = False
    awaits_reload: bool = False

    def extras(self, table: str) -> int:
        return added_columns(changes_in(self.log, self.topic), table)

    def refresh(self, store: Replica, schema: Schema) -> None:
        start = store.start_of(self.topic)
        self.has_gap |= self.position_in(store) < start
        self.has_lost_messages |= self.is_behind(store) or (self.has_diverged(store) and start > 0)
        unread = changes_in(store.log[max(self.position_in(store), start) :], self.topic)
        self.awaits_reload &= not any((each.kind, each.table) == ("a new table", VISITS) for each in unread)
        self.rows = [(index, row) for index, row in self.rows if index < start]
        for index, record in list(enumerate(store.log))[start:]:
            for change in record.remaining if record.topic == self.topic else ():
                if isinstance(change, RowChange):
                    self._apply(index, change)
        self.owner, self.log, self.schema = store.name, list(store.log), schema

    def apply_missed_erasures(self, store: Replica) -> bool:
        is_unsplit = super().apply_missed_erasures(store)
        self.has_lost_messages |= is_unsplit
        return is_unsplit

    def _apply(self, index: int, change: RowChange) -> None:
        if change.table == ACCOUNTS:
            keys = {change.key, (change.former or change).key}
            self.rows = [(at, row) for at, row in self.rows if row.table != ACCOUNTS or row.key not in keys]
        elif same := [(at, row) for at, row in self.rows if row.row == change.former]:
            self.rows.remove(same[-1])
        if not change.is_deletion:
            self.rows.append((index, change))

    def differing_tables(self, store: Replica) -> set[str]:
        """Return the tables that differ from the database. Erased rows that were out of the erasure's reach do not count."""
        erased, expected = _erased_rows(store), database(changes_in(store.log, self.topic), store)
        found = Counter(row.row for _, row in self.rows if row.row not in erased)
        return {row.table for row in (found - expected) + (expected - found)}

    def _kinds(self, changes: list[RowChange | Statement]) -> set[str]:
        return {each.kind for each in changes}

    def situations(self, store: Replica, is_rebuild: bool) -> set[str]:
        """Return the noteworthy combinations that a refresh is about to meet."""
        position, start, has_diverged = (
            self.position_in(store),
            store.start_of(self.topic),
            self.has_diverged(store),
        )
        records = [record for record in store.log[max(position, start) :] if record.topic == self.topic]
        new = [each for record in records for each in record.remaining]
        formers = Counter(each.former for each in new if isinstance(each, RowChange) and each.former)
        expired = {row.row: index for index, row in self.rows if index < start}
        kept = [store.log[index] for index, _ in self.rows if start <= index < position]
        met = {f"a feed meets {kind}": bool(self.log) and not is_rebuild for kind in self._kinds(new)} | {
            "a feed changes a row of an expired message": formers.keys() & expired.keys(),
            "a feed changes identical rows": max(formers.values(), default=0) > 1,
            "a rebuild of the feed keeps rows of an erased message": is_rebuild
            and any(each.is_erased for each in kept),
            "a rebuild of the feed keeps rows of expired messages": is_rebuild
            and not has_diverged
            and expired,
            "a feed that awaits a reload follows another log": self.awaits_reload and has_diverged,
            "a feed follows a truncation": has_diverged and not is_rebuild and expired,
            "a feed from another log keeps rows of messages that expired before their segment": (
                has_diverged
                and self.owner != store.name
                and any(index >= store.start for index in expired.values())
            ),
        }
        return {each.replace("feed", self.label) for each, has_occurred in met.items() if has_occurred}


class DebeziumFeed(Feed):
    topic, label = CDC, "Debezium feed"

    def _kinds(self, changes: list[RowChange | Statement]) -> set[str]:
        positions = Counter(each.position for each in changes if isinstance(each, RowChange))
        moves = {position for position, count in positions.items() if count > 1}
        return {"a key update" if getattr(each, "position", None) in moves else each.kind for each in changes}
