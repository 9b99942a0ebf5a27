"""Check the options of a change feed, and combine them with those that it has stored."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from commitlake.pipelines import times
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.formats.sources import combined, expect_rules
from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.locations import is_table_name, resolve
from commitlake.pipelines.lake.targets.resumption import expect_owner
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.patterns import is_pattern, matches
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot


def split_list(given: str | Sequence[str]) -> tuple[str, ...]:
    """Split texts at their commas."""
    texts = [given] if isinstance(given, str) else given
    return tuple(part.strip() for text in texts for part in text.split(",") if part.strip())


def matching_topics(snapshot: Snapshot, patterns: Sequence[str]) -> set[str]:
    """Return the topics that have had messages and that the patterns select."""
    used = {topic for topic, _ in read_log_offsets(snapshot).next_queue_offsets} - {CANCELLATION_TOPIC}
    wants_any = not all(each.startswith("!") for each in patterns)
    return {topic for topic in used if wants_any and matches(topic, patterns)}


def feed_location(snapshot: Snapshot, to: str) -> str:
    if is_table_name(to):
        raise BadInput(
            f"--to {to} names a catalog table, but a change feed needs a directory. Write ./{to} if you mean one.",
            code="INVALID_PATH",
        )
    return resolve(snapshot, to).uri


@dataclass(frozen=True)
class FeedRequest:
    """The options of one run. None keeps the stored value, and topics and sources are added to the stored ones."""

    topics: tuple[str, ...] = ()
    changes: str | None = None
    time_zone: str | None = None
    tables: tuple[str, ...] | None = None
    rebuild: bool = False
    take_over: bool = False
    source: tuple[str, ...] = ()

    @classmethod
    def parse(
        cls,
        topics: Sequence[str],
        changes: str | None,
        time_zone: str | None,
        tables: str | Sequence[str] | None,
        rebuild: bool,
        take_over: bool,
        source: str | Sequence[str] | None = None,
    ) -> FeedRequest:
        if changes not in (None, *FORMATS):
            raise BadInput(
                f"--changes is {changes!r}; expected {' or '.join(FORMATS)}.", code="INVALID_OPTION"
            )
        if time_zone is not None and not _is_zone(time_zone):
            raise BadInput(
                f"--time-zone is {time_zone!r}; expected a region such as Asia/Shanghai, or an offset such as +08:00.",
                code="INVALID_OPTION",
            )
        patterns = None if tables is None else split_list(tables)
        if unqualified := [each for each in patterns or () if "." not in each and "*" not in each]:
            raise BadInput(
                f"--tables has {unqualified[0]!r}; expected a pattern for DATABASE.TABLE, such as '*.{unqualified[0]}'.",
                code="INVALID_OPTION",
            )
        expect_rules(rules := split_list(source or ()))
        return cls(split_list(topics), changes, time_zone, patterns, rebuild, take_over, rules)

    @property
    def topic_patterns(self) -> list[str]:
        return sorted(each for each in self.topics if is_pattern(each))

    def new_definition(self, snapshot: Snapshot, uri: str) -> Definition:
        """Return the definition of a feed that does not exist yet."""
        if not self.topics or self.changes is None:
            raise BadInput(
                f"There is no change feed at {uri!r}. To create one, pass --topic and --changes.",
                code="TARGET_NOT_FOUND",
            )
        definition = self._applied(Definition("", partition_by=(), changes=self.changes), snapshot, ())
        if not definition.topic:
            raise BadInput(
                f"No topic with messages matches {', '.join(map(repr, self.topics))}.", code="TOPIC_NOT_FOUND"
            )
        return definition

    def definition_for(self, feed: Target, snapshot: Snapshot) -> Definition:
        """Return the definition to refresh an existing feed with. Raises BadInput if the request does not fit it."""
        stored, uri = feed.definition, feed.uri.rpartition("/")[0]
        assert stored is not None
        expect_owner(snapshot, feed, uri, self.take_over)
        state = FeedState.of(feed)
        definition = self._applied(stored, snapshot, state.topic_patterns)
        free = {"--topic", "--tables", *([] if stored.time_zone else ["--time-zone"])}
        changed = [each for each in definition.changed_options(stored) if each not in free]
        if changed and feed.position.has_started and not self.rebuild:
            raise BadInput(
                f"{uri} was created with a different {' and '.join(changed)}. Add --rebuild to apply the change, or leave "
                "out the option to keep the stored value.",
                code="TARGET_DEFINITION_CHANGED",
            )
        if "--changes" in changed and state.tables:
            raise BadInput(
                f"{uri} has tables from a {stored.changes} feed; choose another location.",
                code="TARGET_NOT_EMPTY",
            )
        return definition

    def _applied(self, stored: Definition, snapshot: Snapshot, patterns: Sequence[str]) -> Definition:
        topics = {*stored.topics}
        for topic in {*self.topics} - topics - {*self.topic_patterns}:
            expect_topic(snapshot, topic)
            topics.add(topic)
        if patterns := [*patterns, *self.topic_patterns]:
            topics |= matching_topics(snapshot, patterns)
        return replace(
            stored,
            topic=",".join(sorted(topics)),
            changes=self.changes or stored.changes,
            time_zone=self.time_zone or stored.time_zone,
            tables=stored.tables if self.tables is None else self.tables,
            source=combined(stored.source, self.source),
        )


def _is_zone(zone: str) -> bool:
    try:
        times.time_zone(zone)
    except ValueError, LookupError, OSError:
        return False
    return True
