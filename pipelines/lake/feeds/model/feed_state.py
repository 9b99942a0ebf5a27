"""The state of a change feed as a whole, which the target `_feed` stores.

It has the feed's position and a summary of each table, so a table that a round does not change needs no commit.
"""

import uuid
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from commitlake.pipelines.lake.feeds.model.units import NEVER, NO_STAMP, Offset, SourceMs, Stamp
from commitlake.pipelines.lake.targets import stored_json
from commitlake.pipelines.lake.targets.feed_directory import FEED_PROPERTY, TableName
from commitlake.pipelines.lake.targets.position import Position
from commitlake.pipelines.lake.targets.target import APP_PREFIX, SEQUENCE, Target
from commitlake.pipelines.patterns import matches
from commitlake.pipelines.storage.rocketmq.names import SYSTEM_PREFIX

# The topic of the snapshots that `sync` reads from MySQL. No cluster's topic of this prefix is archived or published.
LOADS_TOPIC = f"{SYSTEM_PREFIX}mysql_snapshots"
# Delta application ids. In `_feed`, the round that was begun last and its end. In a table, the last round applied to it.
ROUND, ROUND_END_PREFIX = f"{APP_PREFIX}round", f"{APP_PREFIX}round_end."
_FINISHED_ROUND = f"{APP_PREFIX}finished_round"
# Late rows follow their statement within one outage, so the newest few suffice.
_UNPLACED_KEPT = 100


@dataclass(frozen=True)
class Problem:
    """A reason why a table may differ from its source. It never quotes a value.

    Attributes:
        kind: A key of `problems.CAUSES`.
        offset: The physical offset of the message that showed it.
        subject: The column, clause or topic concerned.
    """

    kind: str
    offset: Offset
    subject: str = ""

    def to_stored(self) -> dict[str, Any]:
        return {"kind": self.kind, "offset": self.offset, "subject": self.subject}

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> Problem:
        return cls(stored["kind"], stored["offset"], stored["subject"])


@dataclass(frozen=True)
class Loaded:
    """The snapshot that a Canal table's rows go back to.

    Attributes:
        offset: That of its end marker.
        ended_ms: The database's time at the end of its read.
        repeats: How many snapshots preceded it, each shortly before the next.
    """

    offset: Offset
    ended_ms: SourceMs
    repeats: int = 0

    def to_stored(self) -> list[int]:
        return [self.offset, self.ended_ms, self.repeats]

    @classmethod
    def from_stored(cls, stored: Sequence[Any] | None) -> Loaded | None:
        return None if stored is None else cls(*stored)


@dataclass(frozen=True)
class ColumnDifference:
    """A column that `verify` has found to differ.

    Attributes:
        offset: The table has been reloaded since the first finding if its `start_offset` has reached this.
        found_ms: The system time of the last finding.
    """

    offset: Offset
    found_ms: int


@dataclass
class TableEntry:
    """What a feed knows about one of its tables without opening it.

    Attributes:
        is_written: Whether its Delta table has been created. It is listed before that, so that erasures find it.
        has_start: Whether the feed showed the table's creation, a truncation or a snapshot.
        start_offset: The offset of the last of those, before which no message matters.
        stop: Why it is not being updated. Its `offset` is where it will resume.
        must_replay: Whether the next round derives it again from the retained log.
        lost_from: Until then, the offset from which it may reflect messages that the log does not have.
        has_new_zone: Until then, whether its rows were read in another time zone than the feed's.
        left_out_at: Until then, the offset from which it was not selected.
        source: Like `rows_from`, `loaded` and `rename_offset`, a copy of the table's own attribute.
    """

    topics: list[str] = field(default_factory=list)
    is_written: bool = False
    is_dropped: bool = False
    has_start: bool = False
    start_offset: Offset = NEVER
    problems: list[Problem] = field(default_factory=list)
    stop: Problem | None = None
    must_replay: bool = False
    lost_from: Offset | None = None
    has_new_zone: bool = False
    source: str = ""
    rows_from: Stamp | Offset = NEVER
    loaded: Loaded | None = None
    left_out_at: Offset | None = None
    rename_offset: Offset = NEVER

    def to_stored(self) -> dict[str, Any]:
        return {
            "topics": self.topics,
            "is_written": self.is_written,
            "is_dropped": self.is_dropped,
            "has_start": self.has_start,
            "start_offset": self.start_offset,
            "problems": [each.to_stored() for each in self.problems],
            "stop": self.stop and self.stop.to_stored(),
            "must_replay": self.must_replay,
            "lost_from": self.lost_from,
            "has_new_zone": self.has_new_zone,
            "source": self.source,
            "rows_from": self.rows_from,
            "loaded": self.loaded and self.loaded.to_stored(),
            "left_out_at": self.left_out_at,
            "rename_offset": self.rename_offset,
        }

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> TableEntry:
        return cls(
            topics=stored["topics"],
            is_written=stored["is_written"],
            is_dropped=stored["is_dropped"],
            has_start=stored["has_start"],
            start_offset=stored["start_offset"],
            problems=list(map(Problem.from_stored, stored["problems"])),
            stop=stored["stop"] and Problem.from_stored(stored["stop"]),
            must_replay=stored["must_replay"],
            lost_from=stored["lost_from"],
            has_new_zone=stored["has_new_zone"],
            source=stored.get("source", ""),
            rows_from=stored.get("rows_from", 0),
            loaded=Loaded.from_stored(stored.get("loaded")),
            left_out_at=stored.get("left_out_at"),
            rename_offset=stored.get("rename_offset", NEVER),
        )


@dataclass
class FeedState:
    """The table property FEED_PROPERTY.

    Attributes:
        topic_patterns: The topics that match one join the feed when they appear.
        unreadable: By topic, the offset of the last message that could not be attributed to a table.
        unreadable_counts: By topic, the number of those messages.
        ignored: By topic, the offset up to which the user has declared them harmless.
        skipped: By topic, the offset up to which messages have expired that the feed may not have applied.
        losses: By topic, how many messages the cluster deleted before they were archived, and an offset above the last gap.
        doubts: By kind of problem, the offset and stamp of the last message that may concern any table of the feed.
        ignored_doubts: By kind, the offset up to which the user has declared those harmless.
        unplaced: By lowercase table name, the offset and stamp of the last statement that named it without a database
            before the feed had such a table. Its rows may still arrive.
        needs_repair: Whether release 0.4.0 derived the tables, and the user has not been told to rebuild them.
        has_snapshot: Whether any table has had a snapshot.
        must_replay: Whether the next round derives every table again, including those that are not listed yet.
        proved_ms: By table, the system time at which it was last found to equal its database.
        compared_ms: By table, the system time of its last comparison, whatever the outcome.
        absent_ms: By table that only MySQL has, the system time at which `sync` last reported it.
        periods_ms: By table, the period with which `sync` last compared it. Other comparisons leave it as it is.
        differed: By table, the columns that have differed recently. A proof of reloaded rows does not erase them.
        observed: By table, the problems that were learned outside the messages. One that a load cures lapses once the
            table's `start_offset` reaches its offset. The others last until they are withdrawn.
        ignored_text: By table, the columns in which the user has declared U+FFFD to be real.
        exact_names: The databases whose server is known to tell table names apart by their case.
        folded_names: The databases whose server is known to store names in lower case.
        unconfirmed: The tables with capitals in their names that only statements have shown. Their rows may have none.
        accepted_starts: The tables that the user has accepted without any rows that predate the feed, each with its
            `rename_offset` at that time. A later rename puts other rows under the name, whereas a replay keeps the offset.
        proved_renames: By table, its `rename_offset` at its last proof, if it had one.
        ids: The feed applies the loads that name one of these, and its new loads name the last. The empty id is that
            of release 0.5.0's loads, which only a feed of that age has.
    """

    tables: dict[TableName, TableEntry] = field(default_factory=dict)
    topic_patterns: list[str] = field(default_factory=list)
    unreadable: dict[str, Offset] = field(default_factory=dict)
    unreadable_counts: dict[str, int] = field(default_factory=dict)
    ignored: dict[str, Offset] = field(default_factory=dict)
    skipped: dict[str, Offset] = field(default_factory=dict)
    losses: dict[str, tuple[int, Offset]] = field(default_factory=dict)
    doubts: dict[str, tuple[Offset, Stamp]] = field(default_factory=dict)
    ignored_doubts: dict[str, Offset] = field(default_factory=dict)
    unplaced: dict[str, tuple[Offset, Stamp]] = field(default_factory=dict)
    needs_repair: bool = False
    has_snapshot: bool = False
    must_replay: bool = False
    proved_ms: dict[TableName, int] = field(default_factory=dict)
    compared_ms: dict[TableName, int] = field(default_factory=dict)
    periods_ms: dict[TableName, int] = field(default_factory=dict)
    observed: dict[TableName, list[Problem]] = field(default_factory=dict)
    ignored_text: dict[TableName, list[str]] = field(default_factory=dict)
    exact_names: list[str] = field(default_factory=list)
    ids: list[str] = field(default_factory=list)
    differed: dict[TableName, dict[str, ColumnDifference]] = field(default_factory=dict)
    folded_names: list[str] = field(default_factory=list)
    unconfirmed: set[TableName] = field(default_factory=set)
    absent_ms: dict[TableName, int] = field(default_factory=dict)
    accepted_starts: dict[TableName, Offset] = field(default_factory=dict)
    proved_renames: dict[TableName, Offset] = field(default_factory=dict)

    @classmethod
    def of(cls, feed: Target) -> FeedState:
        text = feed.version.table_property(FEED_PROPERTY)
        return cls() if text is None else cls.from_json(text, feed.uri)

    @classmethod
    def from_json(cls, text: str, uri: str) -> FeedState:
        stored = stored_json.load(text, uri)
        return cls(
            tables={tuple(name): TableEntry.from_stored(entry) for name, entry in stored["tables"]},
            topic_patterns=stored["topic_patterns"],
            unreadable=stored["unreadable"],
            unreadable_counts=stored["unreadable_counts"],
            ignored=stored["ignored"],
            skipped=stored["skipped"],
            losses={topic: (count, offset) for topic, (count, offset) in stored.get("losses", {}).items()},
            doubts={kind: (offset, stamp) for kind, (offset, stamp) in stored.get("doubts", {}).items()},
            ignored_doubts=stored.get("ignored_doubts", {}),
            unplaced={name: (offset, stamp) for name, (offset, stamp) in stored.get("unplaced", {}).items()},
            needs_repair=stored.get("needs_repair", True),
            has_snapshot=stored["has_snapshot"],
            must_replay=stored["must_replay"],
            observed={
                tuple(name): [*map(Problem.from_stored, found)] for name, found in stored.get("observed", ())
            },
            ignored_text={tuple(name): columns for name, columns in stored.get("ignored_text", ())},
            exact_names=stored.get("exact_names", []),
            ids=stored.get("ids", [""]),
            proved_ms={tuple(name): time_ms for name, time_ms in stored.get("proved_ms", ())},
            compared_ms={tuple(name): time_ms for name, time_ms in stored.get("compared_ms", ())},
            absent_ms={tuple(name): time_ms for name, time_ms in stored.get("absent_ms", ())},
            periods_ms={tuple(name): period_ms for name, period_ms in stored.get("periods_ms", ())},
            differed={
                tuple(name): {column: ColumnDifference(*each) for column, *each in columns}
                for name, columns in stored.get("differed", ())
            },
            folded_names=stored.get("folded_names", []),
            unconfirmed={*map(tuple, stored.get("unconfirmed", ()))},
            accepted_starts={tuple(name): offset for name, offset in stored.get("accepted_starts", ())},
            proved_renames={tuple(name): offset for name, offset in stored.get("proved_renames", ())},
        )

    def to_json(self) -> str:
        return stored_json.dump(
            {
                "tables": [(name, entry.to_stored()) for name, entry in sorted(self.tables.items())],
                "topic_patterns": self.topic_patterns,
                "unreadable": self.unreadable,
                "unreadable_counts": self.unreadable_counts,
                "ignored": self.ignored,
                "skipped": self.skipped,
                "losses": self.losses,
                "doubts": self.doubts,
                "ignored_doubts": self.ignored_doubts,
                "unplaced": self.unplaced,
                "needs_repair": self.needs_repair,
                "has_snapshot": self.has_snapshot,
                "must_replay": self.must_replay,
                "proved_ms": sorted(self.proved_ms.items()),
                "compared_ms": sorted(self.compared_ms.items()),
                "absent_ms": sorted(self.absent_ms.items()),
                "periods_ms": sorted(self.periods_ms.items()),
                "observed": [
                    (name, [each.to_stored() for each in found])
                    for name, found in sorted(self.observed.items())
                ],
                "ignored_text": sorted(self.ignored_text.items()),
                "exact_names": self.exact_names,
                "ids": self.ids,
                "differed": [
                    (name, [(column, each.offset, each.found_ms) for column, each in sorted(columns.items())])
                    for name, columns in sorted(self.differed.items())
                ],
                "folded_names": self.folded_names,
                "unconfirmed": sorted(self.unconfirmed),
                "accepted_starts": sorted(self.accepted_starts.items()),
                "proved_renames": sorted(self.proved_renames.items()),
            }
        )

    def identify(self) -> None:
        """Give the feed an id of its own, unless it has one. Its location and its owner can change."""
        if not any(self.ids):
            self.ids.append(uuid.uuid4().hex)

    def note_proof(self, name: TableName, time_ms: int, rename_offset: Offset) -> None:
        """Record a proof of the rows that a table had at this `rename_offset`."""
        self.proved_ms[name] = time_ms
        if rename_offset != NEVER or name in self.proved_renames:
            self.proved_renames[name] = rename_offset

    def is_proved(self, name: TableName) -> bool:
        """Return whether a listed table has a proof, and no rename has replaced its rows since."""
        return (
            name in self.proved_ms and self.proved_renames.get(name, NEVER) == self.tables[name].rename_offset
        )

    def accept_start(self, name: TableName) -> None:
        self.accepted_starts[name] = self.tables[name].rename_offset

    def is_start_accepted(self, name: TableName) -> bool:
        return self.accepted_starts.get(name) == self.tables[name].rename_offset

    def observe(self, name: TableName, problem: Problem) -> None:
        """Record a problem of a table, replacing an earlier one of its kind and subject."""
        key = problem.kind, problem.subject
        self.observed[name] = [
            *(each for each in self.observed.get(name, ()) if (each.kind, each.subject) != key),
            problem,
        ]

    def withdraw(self, name: TableName, gone: Collection[Problem]) -> None:
        if kept := [each for each in self.observed.pop(name, ()) if each not in gone]:
            self.observed[name] = kept

    def observed_of(self, name: TableName, *kinds: str) -> list[Problem]:
        """Return a table's observed problems of some kinds, including those that have lapsed."""
        return [each for each in self.observed.get(name, ()) if each.kind in kinds]

    @property
    def awaits_replay(self) -> bool:
        """Whether a table that is not stopped has to be derived again."""
        return self.must_replay or any(each.must_replay and not each.stop for each in self.tables.values())

    def note_unreadable(self, topic: str, last_offset: Offset, count: int) -> None:
        """Record unreadable messages in the order of their last offsets, unless they are known or ignored."""
        if last_offset > max(self.unreadable.get(topic, -1), self.ignored.get(topic, -1)):
            earlier = self.unreadable_counts.get(topic, 1) if topic in self.unreadable else 0
            self.unreadable[topic], self.unreadable_counts[topic] = last_offset, earlier + count

    def note_doubt(self, kind: str, offset: Offset, stamp: Stamp) -> None:
        """Record a message that may concern any table, unless it is known or ignored."""
        last_offset, last_stamp = self.doubts.get(kind, (NEVER, NO_STAMP))
        if offset > self.ignored_doubts.get(kind, -1):
            self.doubts[kind] = max(offset, last_offset), max(stamp, last_stamp)

    def note_unplaced(self, names: Collection[str], offset: Offset, stamp: Stamp) -> None:
        """Record a statement on tables that the feed has not seen. Only a stamp can show that their rows precede it."""
        if names and stamp > 0:
            noted = [*self.unplaced.items(), *((name, (offset, stamp)) for name in names)]
            self.unplaced = dict(sorted(noted, key=lambda each: each[1][1])[-_UNPLACED_KEPT:])

    def ignore_unreadable(self, offset: int) -> bool:
        """Stop reporting the messages of a topic or kind whose last one is at `offset`. Return whether there is one."""
        for topic in [topic for topic, last in self.unreadable.items() if last == offset]:
            self.ignored[topic] = self.unreadable.pop(topic)
        for kind in [kind for kind, (last, _) in self.doubts.items() if last == offset]:
            self.ignored_doubts[kind] = self.doubts.pop(kind)[0]
        return offset in (*self.ignored.values(), *self.ignored_doubts.values())

    def needed_from(self, offset: int, topic: str | None = None) -> int:
        """Return the lowest offset at which a table resumes, given the feed's own.

        Args:
            topic: Count only the tables that need every later message of this topic.
        """
        entries = (
            each
            for each in self.tables.values()
            if topic is None or (topic in each.topics and not each.must_replay)
        )
        return min([offset, *(each.stop.offset for each in entries if each.stop)])


@dataclass(frozen=True)
class Round:
    """One pass over the feed's tables. Its end is committed first, so that every run that continues it plans alike."""

    number: int
    end: Position

    @classmethod
    def after(cls, feed: Target, end: Position) -> Round:
        return cls(feed.version.transaction_version(SEQUENCE) + 1, end)

    @classmethod
    def unfinished(cls, feed: Target) -> Round | None:
        stored = feed.version.transaction_version
        if stored(ROUND) <= stored(_FINISHED_ROUND):
            return None
        return cls(
            stored(ROUND), Position(*(stored(ROUND_END_PREFIX + each.name) for each in fields(Position)))
        )

    @property
    def begun(self) -> dict[str, int]:
        """The transaction versions that begin it."""
        return {ROUND: self.number} | {
            ROUND_END_PREFIX + name: value for name, value in asdict(self.end).items()
        }

    @property
    def finished(self) -> dict[str, int]:
        return {_FINISHED_ROUND: self.number}


def folded(name: TableName) -> TableName:
    """Return a name as MySQL stores it with `lower_case_table_names=1`."""
    return tuple(part.lower() for part in name)


def is_selected(name: TableName, patterns: Sequence[str]) -> bool:
    """Match `DATABASE.[SCHEMA.]TABLE` against patterns. One that starts with `!` excludes.

    >>> [is_selected(("shop", name), ["shop.order*", "!*_old"]) for name in ("orders", "orders_old", "carts")]
    [True, False, False]
    """
    return matches(".".join(name), patterns)
