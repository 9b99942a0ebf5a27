"""The state of a whole deployment in plain lists: a master, its slave and backup, a cluster and the targets.

The model is written from the manual and imports nothing of the project. Time is counted in days, one per step, and a
position in a log is an index into its list of records.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import ClassVar

from tests.model.bad_values import BadValues

ORDERS, BINLOG, GROUP, RELAY = "orders", "binlog", "billing", "relay"
# The cluster's topics that `sync` follows, in the order in which a round appends them.
SYNCED = CDC, EVENTS = "cdc", "events"
DEAD_LETTERS, UPSTREAM_DEAD_LETTERS = f"%DLQ%{GROUP}", "%DLQ%shipping"
RETRIES, CANCELLATIONS = f"%RETRY%{GROUP}", "rmq_sys_commitlake_cancel"
# A segment has room for this many messages, and besides for at least this many cancellations.
SEGMENT_RECORDS, SEGMENT_CANCELLATIONS = 3, 12
PEOPLE, KEYS = 4, 6
QUEUES = 2
GRACE_DAYS = 7
FIRST_MASTER = "store-0000"
LOST_ROWS = "a target drops rows of lost messages"
UNSPLIT_ROWS = "an erasure takes other people's rows of a message with a bad value"


@dataclass(frozen=True, order=True)
class Change:
    """One row of a message. Each key belongs to one person.

    Attributes:
        number: The number of its message.
        extras: How many of the schema's added fields the producer filled in.
        quantity: Only in orders. Unlike `amount`, the upsert target reads it to decide on a deletion.
    """

    number: int
    key: int
    amount: int = 1
    is_deletion: bool = False
    extras: int = 0
    quantity: int = field(default=1, kw_only=True)

    @property
    def person(self) -> int | None:
        return self.key % PEOPLE

    @property
    def secret(self) -> str:
        """Personal data that no other change has, by which files are searched."""
        return f"zq{self.number}x{self.key}qz"

    @property
    def images(self) -> tuple[Change, ...]:
        """The rows that its message shows."""
        return (self,)


@dataclass(frozen=True)
class Schema:
    """A version of the body schema: the digits of an amount and a quantity, and the number of added fields."""

    digits: int = 4
    extras: int = 0

    def unfit_fields(self, change: Change) -> set[str]:
        return {name for name in ("amount", "quantity") if getattr(change, name) >= 10**self.digits}

    def fits(self, changes: Iterable[Change]) -> bool:
        return not any(map(self.unfit_fields, changes))

    def decides(self, changes: Iterable[Change]) -> bool:
        """Return whether an upsert can tell a message's deletions. Otherwise it skips the whole message."""
        return not any("quantity" in self.unfit_fields(change) for change in changes)


@dataclass(frozen=True)
class Record:
    """A message, or a copy of one, in a log or on a broker. A record without changes is a cancellation.

    Attributes:
        day: When it was stored. With its position, that identifies it across failovers.
        source: The position of the record from which the store derived it.
        publishers: The replays, relays and stores that have sent it.
        route: How a copy came about. Empty for an original.
        queue: Its queue, if it is an order and the manual determines that. Groups can read all other orders.
        shard: The sharding key with which it was put.
        is_redrive: Whether a redrive has appended it.
        cancelled_in: The group to which a cancellation of `source` applies. None for all.
        remainder: If it is erased, the other people's changes, which targets still apply.
        is_remainder_expired: Whether the store has since dropped those.
    """

    changes: tuple[Change, ...]
    topic: str = ORDERS
    day: int = 0
    source: int | None = None
    is_archived: bool = False
    publishers: frozenset[str] = frozenset()
    route: str = ""
    queue: int | None = None
    shard: int | None = None
    is_redrive: bool = False
    cancelled_in: str | None = None
    is_erased: bool = False
    is_expired: bool = False
    remainder: tuple[Change, ...] = ()
    is_remainder_expired: bool = field(default=False, compare=False)

    @property
    def number(self) -> int | None:
        return self.changes[0].number if self.changes else None

    @property
    def owner(self) -> str | None:
        """The group whose retry or dead letter it is."""
        return self.topic.rpartition("%")[2] if self.topic.startswith("%") else None

    @property
    def is_dead(self) -> bool:
        return self.topic.startswith("%DLQ%")

    @property
    def has_content(self) -> bool:
        return not (self.is_erased or self.is_expired)

    @property
    def remaining(self) -> tuple[Change, ...]:
        return self.changes if self.has_content else self.remainder


@dataclass(frozen=True)
class Erasure:
    """The erasure of some people's changes.

    Attributes:
        changes: All their changes up to that day, wherever they are.
        messages: The numbers of the messages that a log still had, whose later copies can therefore be recognized.
        schema: The schema of that day. A body that does not fit it cannot be split.
    """

    day: int
    people: frozenset[int]
    changes: frozenset[Change]
    messages: frozenset[int]
    schema: Schema

    def applied_to(self, record: Record) -> Record:
        if record.number not in self.messages or record.is_expired:
            return record
        others = tuple(change for change in record.remaining if change not in self.changes)
        is_split = record.topic == BINLOG or (record.topic == ORDERS and self.schema.fits(record.changes))
        return replace(record, is_erased=True, remainder=others if is_split else ())


@dataclass(frozen=True)
class Progress:
    """The progress of a consumer group or replay.

    Attributes:
        delivered: The positions that it was given.
        held: The positions that it has passed because their queues could not be read.
        left_out: The positions that it has passed because they were cancelled.
    """

    position: int = 0
    delivered: frozenset[int] = frozenset()
    held: frozenset[int] = frozenset()
    left_out: frozenset[int] = frozenset()


def common_length(one: Sequence[Record], other: Sequence[Record]) -> int:
    """Return the position at which two logs diverge."""
    differing = (index for index, (a, b) in enumerate(zip(one, other, strict=False)) if a.day != b.day)
    return next(differing, min(len(one), len(other)))


@dataclass
class Replica:
    """A master, slave or backup.

    Attributes:
        log: Every record since the first. Retention has deleted those below `start`.
        truncated: The records that it lost when it rejoined after a failover.
        archived: Per upstream topic, the number of messages that are archived or lost.
        schemas: The number of schema versions that it has.
        completed: The days of the erasures that must be complete by now.
        read_queues, write_queues: Those of the orders.
        resized_at: The length of the log when they last changed.
        has_group: Whether the consumer group exists.
    """

    name: str
    log: list[Record] = field(default_factory=list)
    start: int = 0
    truncated: list[Record] = field(default_factory=list)
    archived: dict[str, int] = field(default_factory=dict)
    readers: dict[str, Progress] = field(default_factory=dict)
    schemas: int = 1
    erasures: list[Erasure] = field(default_factory=list)
    completed: set[int] = field(default_factory=set)
    is_promoted: bool = False
    read_queues: int = QUEUES
    write_queues: int = QUEUES
    resized_at: int = 0
    has_group: bool = False

    def retained(self) -> list[tuple[int, Record]]:
        return list(enumerate(self.log))[self.start :]

    def segments(self) -> list[int]:
        """Return the number of each record's segment."""
        counts = accumulate(each.topic != CANCELLATIONS for each in self.log)
        return [(count - 1) // SEGMENT_RECORDS for count in counts]

    def has_room_for(self, cancellations: int) -> bool:
        """Return whether `segments` would stay true."""
        segments = self.segments()
        return segments.count(segments[-1]) + cancellations <= SEGMENT_RECORDS + SEGMENT_CANCELLATIONS

    @property
    def groups(self) -> set[str]:
        """The groups that read the orders, unless they are deleted. Here, a group subscribes by its first read."""
        return self.readers.keys() & {RELAY, *([GROUP] if self.has_group else [])}

    def readable(self, topic: str = ORDERS) -> list[tuple[int, Record]]:
        return [(index, each) for index, each in self.retained() if each.topic == topic and each.has_content]

    def start_of(self, topic: str) -> int:
        """Return the position below which every message of a topic has expired, with its segment or before it."""
        expired = (index for index, each in self.retained() if each.is_expired and each.topic == topic)
        return max(expired, default=self.start - 1) + 1

    @property
    def orders_start(self) -> int:
        return self.start_of(ORDERS)

    def origin_of(self, index: int) -> int:
        """Return the position of the record with which a record's lineage starts."""
        source = self.log[index].source
        return index if source is None else self.origin_of(source)

    def message_of(self, index: int) -> int:
        """Return the position of a record's original. An archived dead letter's is found by its id, while the log has it."""
        origin = self.origin_of(index)
        if not self.log[origin].is_dead:
            return origin
        number = self.log[origin].number
        return next(
            (at for at, each in self.readable() if each.number == number and each.source is None), origin
        )

    def is_cancelled(self, index: int, group: str | None) -> bool:
        """Return whether a record is cancelled in a group or in all. Retention makes no difference to that."""
        return any(
            each.topic == CANCELLATIONS
            and each.cancelled_in in (None, group)
            and self.origin_of(each.source) == self.origin_of(index)
            for each in self.log
        )

    def is_redriven(self, index: int) -> bool:
        """Return whether a dead letter's message has since had a copy that is for its group, or for all."""
        return any(
            each.is_redrive
            and each.owner in (None, self.log[index].owner)
            and (each.source == index or self.message_of(at) == self.message_of(index))
            for at, each in enumerate(self.log[index:], index)
        )

    def erasure_days(self, record: Record) -> set[int]:
        return {each.day for each in self.erasures if record.number in each.messages}

    def expire_remainders(self) -> None:
        """Drop the remainders below their topic's start, unless an incomplete erasure needs them."""
        for index, each in enumerate(self.log):
            if (
                each.remainder
                and index < self.start_of(each.topic)
                and self.erasure_days(each) <= self.completed
            ):
                self.log[index] = replace(each, is_remainder_expired=True)

    def is_hidden(self, reader: str, record: Record) -> bool:
        """Return whether an order is beyond the read queues. A replay reads the log, and sees it nevertheless."""
        return reader != "replay" and (record.queue or 0) >= self.read_queues

    def _addressed_to(self, reader: str) -> list[tuple[int, Record]]:
        """Return the orders, and those redriven to a group alone. Its retries end in the step that causes them."""
        own = [(index, each) for index, each in self.readable(f"%RETRY%{reader}") if each.is_redrive]
        return sorted(self.readable() + own)

    def _may_get(self, reader: str, index: int) -> bool:
        return not (self.is_hidden(reader, self.log[index]) or self.is_cancelled(index, reader))

    def waiting(self, reader: str) -> list[tuple[int, Record]]:
        """Return the orders that a reader has yet to pass, even if they are hidden or cancelled."""
        progress = self.readers.get(reader, Progress())
        return [
            (index, each)
            for index, each in self._addressed_to(reader)
            if index >= progress.position or index in progress.held
        ]

    def unread(self, reader: str) -> list[tuple[int, Record]]:
        return [(index, each) for index, each in self.waiting(reader) if self._may_get(reader, index)]

    def skipped(self, reader: str) -> list[tuple[int, Record]]:
        """Return the orders that expired unread on an earlier master. A reader may or may not get them from this one."""
        progress = self.readers.get(reader, Progress())
        earlier = [(index, each) for index, each in self._addressed_to(reader) if index < progress.position]
        return [
            (index, each)
            for index, each in earlier
            if index not in progress.delivered | progress.held and self._may_get(reader, index)
        ]

    def read(
        self, reader: str, observed: Sequence[int], wanted: Callable[[Record], bool] = lambda _: True
    ) -> list[Record]:
        """Advance a reader, and return its records. `observed`, the numbers that it really got, decides on `skipped`."""
        chosen = {index: each for index, each in self.unread(reader) if wanted(each)}
        surplus = Counter(observed) - Counter(each.number for each in chosen.values())
        for index, each in self.skipped(reader):
            if wanted(each) and surplus[each.number] > 0:
                surplus[each.number] -= 1
                chosen[index] = each
        before = self.readers.get(reader, Progress())
        passed = before.held | set(range(before.position, len(self.log)))
        held = frozenset(index for index in passed if self.is_hidden(reader, self.log[index]))
        left_out = {index for index, _ in self.waiting(reader) if self.is_cancelled(index, reader)} - held
        delivered = frozenset(before.delivered | chosen.keys())
        self.readers[reader] = Progress(len(self.log), delivered, held, before.left_out | left_out)
        return list(chosen.values())


@dataclass
class Target:
    """A materialized table.

    Attributes:
        log: The log as of the last refresh.
        schema: The schema as of that refresh.
        rows: Each with the position of its record.
        erased_through: The day of the last erasure that it has applied.
        optional: Changes that a message replaced before it was erased whole. Only a replay must bring them back.
    """

    topic: ClassVar[str] = ORDERS
    is_upsert: bool
    owner: str
    log: list[Record] = field(default_factory=list)
    schema: Schema = Schema()
    rows: list[tuple[int, Change]] = field(default_factory=list)
    erased_through: int = 0
    optional: set[Change] = field(default_factory=set)
    bad_values: BadValues = field(default_factory=BadValues)

    def position_in(self, store: Replica) -> int:
        return common_length(self.log, store.log)

    def has_diverged(self, store: Replica) -> bool:
        return self.position_in(store) < len(self.log)

    def is_behind(self, store: Replica) -> bool:
        """Return whether messages may have expired that it has not applied. A segment's padding counts as one."""
        position = self.position_in(store)
        return position < store.start_of(self.topic) or position <= store.start > 0

    def needs_rebuild(self, store: Replica) -> bool:
        """Return whether a refresh may fail instead of continuing. Only the owner's own truncations are followed."""
        return self.is_behind(store) or (self.has_diverged(store) and self.owner != store.name)

    def refresh(self, store: Replica, schema: Schema) -> None:
        """Keep the rows of expired messages and derive all others anew, so a refresh and a rebuild are the same."""
        start = store.orders_start
        self.rows = [(index, change) for index, change in self.rows if index < start]
        orders = {index: each for index, each in store.retained() if index >= start and each.topic == ORDERS}
        for index, record in orders.items():
            if self.is_upsert and record.is_erased and index < self.position_in(store):
                lost = {change.key for change in self.log[index].remaining if change not in record.remainder}
                self.optional |= {change for _, change in self.rows if change.key in lost}
            # A repeat keeps the place of its original, so it changes nothing.
            if not self.is_upsert or (not record.route and schema.decides(record.remaining)):
                for change in record.remaining:
                    self._apply(index, change)
        self.bad_values.read(orders, start, schema, self.is_upsert)
        self.owner, self.log, self.schema = store.name, list(store.log), schema

    def _apply(self, index: int, change: Change) -> None:
        if self.is_upsert:
            self.rows = [(at, other) for at, other in self.rows if other.key != change.key]
        if not (self.is_upsert and change.is_deletion):
            self.rows.append((index, change))

    def erase(self, erasure: Erasure, store: Replica) -> None:
        """Delete people's rows, and all rows of an order that has no remainder which fits the target's columns."""
        position = self.position_in(store)
        for index, change in list(self.rows):
            record = store.log[index] if index < position else self.log[index]
            is_reached = self.topic == ORDERS and (index >= store.start or index >= position)
            after = erasure.applied_to(record) if is_reached else record
            is_lost = after is not record and not (after.remainder and self.schema.fits(after.remainder))
            if change in erasure.changes or is_lost:
                self.rows.remove((index, change))
        self.erased_through = max(self.erased_through, erasure.day)

    def apply_missed_erasures(self, store: Replica) -> bool:
        """Erase from the rows that a refresh has kept. Return whether some were deleted for lack of their remainder."""
        kept, is_unsplit = [], False
        for index, change in self.rows:
            record = store.log[index]
            if record.is_remainder_expired:
                is_erased = max(store.erasure_days(record)) > self.erased_through
                is_unsplit |= is_erased
            else:
                is_erased = record.is_erased and change not in record.remainder
            if not is_erased:
                kept.append((index, change))
            if record.remainder:  # its rows are derived again from that
                self.bad_values.schemas[index] = self.schema
        self.rows, self.erased_through = kept, max((each.day for each in store.erasures), default=0)
        return is_unsplit


@dataclass
class UpstreamTopic:
    """A topic of the cluster: its messages in order of store time. The brokers have deleted those below `start`."""

    records: list[Record] = field(default_factory=list)
    start: int = 0


@dataclass
class Deployment:
    """Everything that the operations change.

    Attributes:
        has_rejoined: False while the slave is a former master that has not replicated since the failover.
        targets: The upsert target exists from the start, so erasures have to keep other people's changes for it.
        backup_of: The name of the master that wrote the backup.
        produced: Every change that a producer has sent.
        forbidden: By day of erasure, the changes that no file may hold once that erasure is complete.
        events: The days of the steps that a cancellation has to outlast, with their kinds.
        situations: The noteworthy combinations that have occurred. See `coverage.SITUATIONS`.
    """

    day: int = 0
    master: Replica = field(default_factory=lambda: Replica(FIRST_MASTER))
    slave: Replica | None = None
    has_rejoined: bool = True
    backup: Replica | None = None
    backup_of: str = ""
    upstream: dict[str, UpstreamTopic] = field(default_factory=lambda: {ORDERS: UpstreamTopic()})
    targets: dict[str, Target] = field(default_factory=lambda: {"upsert": Target(True, FIRST_MASTER)})
    schemas: list[Schema] = field(default_factory=lambda: [Schema()])
    produced: list[Change] = field(default_factory=list)
    forbidden: dict[int, set[Change]] = field(default_factory=dict)
    events: list[tuple[int, str]] = field(default_factory=list)
    situations: set[str] = field(default_factory=set)

    @property
    def stores(self) -> list[Replica]:
        return [self.master, *([self.slave] if self.slave else [])]

    @property
    def next_number(self) -> int:
        return self.produced[-1].number + 1 if self.produced else 0

    @property
    def lake(self) -> dict[str, Target]:
        """The targets that `sync` writes."""
        return {name: target for name, target in self.targets.items() if target.topic in SYNCED}

    def targets_of(self, *stores: Replica) -> dict[str, Target]:
        owners = {store.name for store in stores}
        return {name: target for name, target in self.targets.items() if target.owner in owners}

    def note(self, situation: str, has_occurred: object = True) -> None:
        if has_occurred:
            self.situations.add(situation)

    def append(self, record: Record, **changed: object) -> int:
        """Append a record to the master's log, and return its position. A copy of an erased message is blanked."""
        is_erased = any(record.number in erasure.messages for erasure in self.master.erasures)
        self.master.log.append(replace(record, day=self.day, is_erased=is_erased, **changed))
        return len(self.master.log) - 1

    def cancel(self, source: int, group: str | None) -> None:
        self.append(Record((), CANCELLATIONS, source=source, cancelled_in=group))

    def note_cancelled(self, effect: str, positions: Iterable[int], group: str | None) -> None:
        """Note that a step leaves out cancelled records, and what their cancellations have been through."""
        store = self.master
        origins = {store.origin_of(index) for index in positions if store.is_cancelled(index, group)}
        self.note(effect, origins)
        for index, each in enumerate(store.log):
            applies = each.topic == CANCELLATIONS and each.cancelled_in in (None, group)
            if applies and store.origin_of(index) in origins:
                events = {event for day, event in self.events if day > each.day}
                for event in events | ({"its segment"} if index < store.start else set()):
                    self.note(f"a cancellation outlasts {event}")

    def archive(self, name: str) -> int:
        """Append the new messages of an upstream topic to the master's log. Return the number of those that are lost."""
        topic = self.upstream[name]
        position = self.master.archived.get(name, topic.start)
        for record in topic.records[max(position, topic.start) :]:
            stored = self.master.log[self.append(record, is_archived=True)]
            self.note(f"an erased message of {name} comes back from a broker", stored.is_erased)
            self.exempt(image for change in stored.changes if stored.has_content for image in change.images)
        self.master.archived[name] = len(topic.records)
        return max(topic.start - position, 0)

    def exempt(self, changes: Iterable[Change]) -> None:
        """Allow changes that arrive from a place that was out of an erasure's reach, until the next erasure."""
        arrived = {change.secret for change in changes}
        for each in self.forbidden.values():
            each -= {change for change in each if change.secret in arrived}

    def replicated_to(self) -> int:
        """Return the position up to which expiry need not wait for a slave."""
        return len((self.slave if self.slave and self.has_rejoined else self.master).log)

    def materialized_to(self, topic: str | None = None) -> int:
        targets = (each for each in self.targets_of(self.master).values() if topic in (None, each.topic))
        positions = (target.position_in(self.master) for target in targets)
        return min(positions, default=len(self.master.log))

    def searchable(self) -> list[Record]:
        """Return the records that the predicate of an erasure sees."""
        records = (each for store in self.stores for each in (*store.log[store.start :], *store.truncated))
        return [each for each in records if each.remaining]

    def apply_erasures(self, store: Replica, erasures: Iterable[Erasure]) -> None:
        for erasure in [each for each in erasures if each not in store.erasures]:
            store.erasures.append(erasure)
            for target in self.targets_of(store).values():
                others = sum(change not in erasure.changes for _, change in target.rows)
                target.erase(erasure, store)
                self.note(UNSPLIT_ROWS, len(target.rows) < others)
            store.log[store.start :] = map(erasure.applied_to, store.log[store.start :])
            store.truncated = list(map(erasure.applied_to, store.truncated))

    def erase(self, people: frozenset[int], purge: bool) -> set[int]:
        """Erase people's changes from the master, and with `purge` from its slave. Return the days of those completed."""
        changes = frozenset(change for change in self.produced if change.person in people)
        messages = frozenset(each.number for each in self.searchable() if changes & {*each.remaining})
        rows = {row for target in self.targets_of(*self.stores).values() for _, row in target.rows} & changes
        self.note("an erasure finds rows of expired messages", {row.number for row in rows} - messages)
        self.note("an erasure follows the dropping of lost rows", purge and LOST_ROWS in self.situations)
        self.forbidden[self.day] = set(changes)
        self.events.append((self.day, "an erasure"))
        erasures = [*self.master.erasures, Erasure(self.day, people, changes, messages, self.schemas[-1])]
        for store in self.stores if purge else [self.master]:
            self.apply_erasures(store, erasures)
        is_split = any(each.remainder and each.number in messages for each in self.master.log)
        is_unknown = not self.targets_of(*self.stores) and self.master.is_promoted
        self.note(
            "a shared message is erased before the take-over from a lost master", is_split and is_unknown
        )
        if not purge or self._awaits_refresh():
            return set()
        for store in self.stores:
            store.completed |= {each.day for each in erasures}
        return {each.day for each in erasures}

    def _awaits_refresh(self) -> bool:
        """Return whether a target still has rows of truncated records, for which an erasure may wait."""
        return any(
            target.has_diverged(store) for store in self.stores for target in self.targets_of(store).values()
        )

    def complete_erasures(self, store: Replica) -> set[int]:
        """Complete the erasures whose grace period is over, and return their days. A master waits for its slave."""
        due = {each.day for each in store.erasures if each.day + GRACE_DAYS < self.day} - store.completed
        if self._awaits_refresh():
            return set()
        if store is self.master and self.slave:
            due &= self.slave.completed if self.has_rejoined else set()
        store.completed |= due
        return due
