"""Decide why a table may be wrong although it has applied every message in the store.

The facts are Delta transaction versions of the target, so they commit with its rows. A feed has them in `_feed`.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace

from commitlake.pipelines.errors import Command
from commitlake.pipelines.formatting import moment, plural
from commitlake.pipelines.lake.targets.target import APP_PREFIX, Target
from commitlake.pipelines.storage.log.archive_positions import read_last_gap_ms, read_losses
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ARCHIVE_POSITIONS

NONE = -1
_PREFIX = f"{APP_PREFIX}doubts."
LOST, SKIPPED, REORDERED = CODES = "TARGET_MESSAGES_LOST", "TARGET_CHANGE_SKIPPED", "TARGET_OUT_OF_ORDER"


@dataclass(frozen=True)
class Doubt:
    """A reason why a table is `inexact`, with its remedy."""

    code: str
    text: str


@dataclass(frozen=True)
class DoubtMarks:
    """What the refreshes of a topic's table have found.

    Attributes:
        skipped_at: The offset of the first message whose key, order, deletion or rows are unknown.
        reordered_at: The offset of the first change that has replaced a newer one of its key.
        accepted_to: The user has accepted the findings in the messages below this offset.
        outages: The topic's `Outages.changes` at the last refresh.
        ordered_to: No message below this offset has overtaken one that the table has yet to read.
        body_error_ms: When a refresh last read a new message with a `body_error`.
        body_errors: Its rows with a `body_error` or, with `select`, the messages with one that it has read. NONE until
            a release after 0.10 has refreshed it.
        body_error_at: With `select`, the offset of the first of those messages.
        emptied_at: The offset from which rows of expired messages may be all NULL because of a single value.
    """

    skipped_at: int = NONE
    reordered_at: int = NONE
    accepted_to: int = NONE
    outages: int = NONE
    ordered_to: int = NONE
    body_error_ms: int = NONE
    body_errors: int = NONE
    body_error_at: int = NONE
    emptied_at: int = NONE

    @classmethod
    def of(cls, target: Target) -> DoubtMarks:
        # The stored numbers are one higher, so that NONE can replace an offset.
        stored = (target.version.transaction_version(_PREFIX + each.name) for each in fields(cls))
        return cls(*(max(NONE, each - 1) for each in stored))

    def total_body_errors(self, target: Target) -> int | None:
        """Return `body_errors`, or None if the target has rows that were never counted."""
        if self.body_errors != NONE:
            return self.body_errors
        return None if target.position.has_started else 0

    def versions_after(self, earlier: DoubtMarks) -> dict[str, int]:
        """Return the transaction versions that change the earlier marks to these."""
        changed = asdict(self).items() - asdict(earlier).items()
        return {_PREFIX + name: value + 1 for name, value in changed}

    def rederived_from(self, offset: int) -> DoubtMarks:
        """Forget the findings in the messages that a refresh reads again."""
        skipped_at, reordered_at = (
            each if each < offset else NONE for each in (self.skipped_at, self.reordered_at)
        )
        return replace(self, skipped_at=skipped_at, reordered_at=reordered_at)

    def with_findings(self, skipped_at: int | None, reordered_at: int | None) -> DoubtMarks:
        """Add a refresh's findings. The first of each kind stays, because a rebuild must be able to read it again."""
        return replace(
            self,
            skipped_at=_first(self.skipped_at, skipped_at),
            reordered_at=_first(self.reordered_at, reordered_at),
        )

    def accepting(self, offset: int) -> DoubtMarks:
        return replace(self, skipped_at=NONE, reordered_at=NONE, emptied_at=NONE, accepted_to=offset)


def _first(known: int, found: int | None) -> int:
    return found if known == NONE and found is not None else known


@dataclass(frozen=True)
class TopicLosses:
    """The messages of an archived topic that the store never got.

    Attributes:
        messages: How many the cluster has deleted. `lost_ms` is when that was last noticed.
        gap_ms: When a queue was last removed or restarted, which may have lost an unknown number.
    """

    messages: int = NONE
    lost_ms: int = NONE
    gap_ms: int = NONE

    @classmethod
    def read(cls, snapshot: Snapshot, topic: str) -> TopicLosses:
        if snapshot.is_empty(ARCHIVE_POSITIONS):
            return cls()
        (messages, lost_ms), gap_ms = read_losses(snapshot, topic), read_last_gap_ms(snapshot, topic)
        return cls(messages or NONE, NONE if lost_ms is None else lost_ms, NONE if gap_ms is None else gap_ms)

    @classmethod
    def accepted_by(cls, target: Target, topic: str) -> TopicLosses:
        return cls(
            *(target.version.transaction_version(f"{_PREFIX}{each.name}.{topic}") for each in fields(cls))
        )

    def as_accepted(self, topic: str) -> dict[str, int]:
        """Return the transaction versions with which a target accepts these losses."""
        return {f"{_PREFIX}{name}.{topic}": value for name, value in asdict(self).items() if value != NONE}

    def since(self, accepted: TopicLosses) -> TopicLosses:
        """Leave out the losses that have been accepted."""
        is_known = (self.messages, self.lost_ms) == (accepted.messages, accepted.lost_ms)
        new = replace(self, messages=NONE, lost_ms=NONE) if is_known else self
        return replace(new, gap_ms=NONE) if self.gap_ms == accepted.gap_ms else new


def accept_command(store_uri: str, uri: str) -> Command:
    return Command.of("materialize", store_uri, "--to", uri, "--accept-gaps")


def topic_table_doubts(
    marks: DoubtMarks, losses: Mapping[str, TopicLosses], store_uri: str, uri: str
) -> list[Doubt]:
    """Describe the doubts about the table of a topic. `losses` leaves out the accepted ones."""
    rebuild = Command.of("materialize", store_uri, "--to", uri, "--rebuild")
    found = [Doubt(LOST, text) for topic, each in losses.items() for text in _loss_texts(topic, each)]
    if marks.skipped_at != NONE:
        text = (
            f"The message at store offset {marks.skipped_at} has a NULL --order-by value, or a body_error in a value that "
            "decides its key, order, deletion or rows. Rows may therefore be missing or outdated, also for later messages. "
            f"The topic's typed view has the body_error. If the schema is at fault, correct it and run {rebuild}."
        )
        found.append(Doubt(SKIPPED, text))
    if marks.emptied_at != NONE:
        text = (
            f"An earlier release made all fields NULL if one did not fit. Rows from store offset {marks.emptied_at} on may "
            "therefore lack values, and their messages have expired. Without --select, such rows have a body_error, and "
            "their body in message.body."
        )
        found.append(Doubt(SKIPPED, text))
    if marks.reordered_at != NONE:
        text = (
            f"After a broker's outage, the message at store offset {marks.reordered_at} has replaced a newer change of its "
            f"key, and later ones may have too. If the messages have a version, run {rebuild} with --order-by."
        )
        found.append(Doubt(REORDERED, text))
    found = _with_acceptance(found, store_uri, uri)
    if marks.body_errors == NONE and marks.body_error_ms != NONE:
        text = (
            "An earlier release made all fields NULL if one did not fit, and this table has had such a body. Its next "
            f"refresh repairs that: run {Command.of('materialize', store_uri, '--to', uri)}."
        )
        return [Doubt(SKIPPED, text), *found]
    return found


def feed_table_doubts(gaps_ms: Mapping[str, int], store_uri: str, directory: str) -> list[Doubt]:
    """Describe the gaps, by topic, that a feed's table has had. The feed itself reports the losses that were counted."""
    found = [
        Doubt(LOST, f"{text} A new snapshot of the table, or a proof by `verify`, ends this.")
        for topic, gap_ms in gaps_ms.items()
        for text in _loss_texts(topic, TopicLosses(gap_ms=gap_ms))
    ]
    return _with_acceptance(found, store_uri, directory)


def _loss_texts(topic: str, losses: TopicLosses) -> Iterator[str]:
    if losses.messages != NONE:
        yield (
            f"The cluster deleted {plural(losses.messages, 'message')} of {topic} that the store never got, most recently "
            f"before {moment(losses.lost_ms)} UTC. Have the producer send them again."
        )
    if losses.gap_ms != NONE:
        yield (
            f"A queue of {topic} was removed from the cluster or restarted with --recover, most recently before "
            f"{moment(losses.gap_ms)} UTC, so the store may lack some of its earlier messages."
        )


def _with_acceptance(found: Sequence[Doubt], store_uri: str, uri: str) -> list[Doubt]:
    advice = f"To accept the table as it is, run {accept_command(store_uri, uri)}."
    return [*found[:-1], *(replace(last, text=f"{last.text} {advice}") for last in found[-1:])]


def unaccepted_losses(snapshot: Snapshot, reader: Target, topics: Sequence[str]) -> dict[str, TopicLosses]:
    """Return, by topic, the losses that a target or feed has not accepted."""
    losses = {topic: TopicLosses.read(snapshot, topic) for topic in topics}
    return {
        topic: each.since(TopicLosses.accepted_by(reader, topic))
        for topic, each in losses.items()
        if each != TopicLosses()
    }


def acceptance(snapshot: Snapshot, reader: Target) -> dict[str, int]:
    """Return the transaction versions that end the present doubts about a target or the tables of a feed."""
    marks = DoubtMarks.of(reader)
    versions = marks.accepting(reader.position.offset).versions_after(marks)
    for topic in reader.topics:
        versions |= TopicLosses.read(snapshot, topic).as_accepted(topic)
    return versions
