"""Decide from a topic's bodies whether it is a change feed, JSON or neither."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.lake.feeds.formats.recognition import recognize, unsupported_format
from commitlake.pipelines.lake.targets.position import ABSENT
from commitlake.pipelines.lake.targets.registry import own_registrations
from commitlake.pipelines.lake.targets.target import Target, row_count
from commitlake.pipelines.lake.topics.inferred_schema import first_fields
from commitlake.pipelines.lake.topics.rows import stored_messages
from commitlake.pipelines.storage.body_schemas.proposal import detected_options, has_only_data_keys
from commitlake.pipelines.storage.body_schemas.sampling import SAMPLE_SIZE, newest_bodies, summarize_rows
from commitlake.pipelines.storage.body_schemas.shapes import Sample, Shape, summarize
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion, read_histories
from commitlake.pipelines.storage.body_schemas.widening import widen
from commitlake.pipelines.storage.rocketmq.names import DEAD_LETTER_PREFIX
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.workflows.sync.retirement import can_be_rebuilt

# The number of bodies that the driver reads at a time.
_DRIVER_SAMPLE = 20


class Keep(Enum):
    """Why a topic keeps its schema, or stays without one."""

    RECORDED = "a user has recorded its schema"
    NOTHING_NEW = "its new messages give no reason to sample it again"
    OTHER_TABLES = "other tables use its inferred schema"
    STILL_JSON = "its inferred schema still applies"
    NOT_JSON = "most bodies are not JSON objects"
    NO_FIELDS = "its objects have no field that can be a column"
    CHANGED_MEANWHILE = "another job changed its schema after the decision"


@dataclass(frozen=True)
class ChangeFeed:
    """The topic belongs to the feed of the format `changes`. It loses its `inferred` schema."""

    changes: str
    inferred: SchemaVersion | None


@dataclass(frozen=True)
class KeysAreData:
    """The topic is kept as text, because its top-level keys keep changing. It loses its `inferred` schema."""

    inferred: SchemaVersion | None


@dataclass(frozen=True)
class NewJson:
    """The topic gets an inferred schema."""

    fields: StructType
    options: Mapping[str, Any]


@dataclass(frozen=True)
class ReadAsText:
    """The topic is JSON, but gets no schema, because the table `reader` reads it as text."""

    reader: str


Outcome = Keep | ChangeFeed | KeysAreData | NewJson | ReadAsText


@dataclass(frozen=True)
class Decision:
    """An outcome, with advice on each unsupported format of change feed that the topic seems to have."""

    outcome: Outcome
    unsupported_feeds: tuple[str, ...] = ()


def decide(snapshot: Snapshot, topic: str, uri: str) -> Decision:
    """Decide what a topic is. This only reads; `recording.record` acts on the decision.

    Args:
        uri: The location of the topic's table, which need not exist.
    """
    known = read_histories(snapshot).get(topic, [None])[-1]
    if known is not None and known.inferred_from is None:
        return Decision(Keep.RECORDED)
    target = Target(snapshot.store.spark, uri)
    if not _is_undecided(snapshot, target, topic, known):
        return Decision(Keep.NOTHING_NEW)
    # Adding or removing the schema would stop the refreshes of such a table until it is rebuilt.
    others = _other_targets(snapshot, topic, uri)
    if known is not None and others:
        return Decision(Keep.OTHER_TABLES)
    rows, sampled = newest_bodies(snapshot, topic)
    objects = rows.where(F.ltrim(F.substring("payload", 1, 16).cast("string")).startswith("{"))
    newest = _newest_payloads(objects) if _may_be_feed(topic) else []
    if (changes := feed_format(newest)) is not None:
        return Decision(ChangeFeed(changes, known))
    unsupported = _unsupported_feeds(newest or _newest_payloads(rows)) if _may_be_feed(topic) else ()
    outcome = json_outcome(
        summarize_rows(rows, None),
        sampled,
        known,
        others,
        partial(first_fields, snapshot, topic, target=target),
    )
    return Decision(outcome, unsupported)


def json_outcome(
    sample: Sample,
    sampled: int,
    inferred: SchemaVersion | None,
    other_tables: Sequence[str],
    fields_of: Callable[[Shape], StructType],
) -> Outcome:
    """Decide about a topic that is no change feed, from the summary of `sampled` bodies."""
    if has_only_data_keys(sample.root):
        return KeysAreData(inferred)
    if inferred is not None:
        return Keep.STILL_JSON
    if 2 * sample.root.kinds["object"] < sampled:
        return Keep.NOT_JSON
    if not (fields := fields_of(sample.root)):
        return Keep.NO_FIELDS
    return ReadAsText(other_tables[0]) if other_tables else NewJson(fields, detected_options(sample))


def _unsupported_feeds(bodies: Sequence[bytes]) -> tuple[str, ...]:
    found = Counter(filter(None, map(unsupported_format, bodies)))
    return tuple(advice for advice, count in found.items() if 2 * count >= len(bodies))


def _other_targets(snapshot: Snapshot, topic: str, uri: str) -> list[str]:
    store = snapshot.store
    uris = (each.uri for each in own_registrations(snapshot) if each.topic == topic and each.uri != uri)
    return [each for each in uris if Target(store.spark, each).belongs_to(store.uri)]


def feed_format(bodies: Iterable[bytes]) -> str | None:
    """Return the change feed format of at least half of the bodies, if there is one."""
    found = [recognize(body) for body in bodies]
    return next((each for each in found if each and 2 * found.count(each) >= len(found)), None)


def _may_be_feed(topic: str) -> bool:
    """Dead letters repeat changes out of order."""
    return not topic.startswith(DEAD_LETTER_PREFIX)


def _is_undecided(snapshot: Snapshot, target: Target, topic: str, known: SchemaVersion | None) -> bool:
    """Return whether to sample the topic, which scans the whole log.

    A topic often starts with a few test messages, so a small table is reconsidered while it can be rebuilt, but only if
    the messages that it lacks are of a new kind.
    """
    position = target.position
    if (
        target.topic != topic
        or not position.has_started
        or (known is None and position.body_schema != ABSENT)
    ):
        return True
    if target.version.file_count >= SAMPLE_SIZE:
        return False
    files = target.version.all_files()
    if all(file.stats for file in files) and row_count(files) >= SAMPLE_SIZE:
        return False
    log = read_log_offsets(snapshot)
    if position.offset >= log.next_offset:
        return False
    bodies = _newest_payloads(stored_messages(snapshot, topic, position.offset, log.next_offset))
    fields = StructType() if known is None else known.fields
    has_new_fields = len(widen(fields, summarize(bodies, None).root).fields) > len(fields)
    is_new_kind = has_new_fields or (_may_be_feed(topic) and any(map(recognize, bodies)))
    return is_new_kind and can_be_rebuilt(snapshot, target)


def _newest_payloads(rows: DataFrame) -> list[bytes]:
    newest = (
        rows.select("physical_offset", "payload").orderBy(F.desc("physical_offset")).limit(_DRIVER_SAMPLE)
    )
    return [bytes(row.payload or b"") for row in newest.collect()]


def describe(schema: SchemaVersion | None) -> str:
    """Describe how the table of a topic with this latest schema is derived."""
    if schema is None:
        return "text and bytes"
    name = "JSON" if schema.format == "json" else schema.format.title()
    return f"{name} with {'the recorded' if schema.inferred_from is None else 'an inferred'} schema"
