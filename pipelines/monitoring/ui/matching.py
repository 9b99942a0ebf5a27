"""Translate a search into a DataFrame of the log records that match it."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.monitoring.ui.body_text import contains_text
from commitlake.pipelines.monitoring.ui.positions import ReadPositions
from commitlake.pipelines.monitoring.ui.records import RECORD_COLUMNS
from commitlake.pipelines.monitoring.ui.request import GROUP_VIEWS, UNREAD, SearchRequest
from commitlake.pipelines.monitoring.ui.states import read_states
from commitlake.pipelines.reading.query.key_positions import is_unfinished, read_key_positions
from commitlake.pipelines.reading.query.lookup import rows_with_key
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, ReadQueue
from commitlake.pipelines.storage.encodings.retry_positions import is_position_row
from commitlake.pipelines.storage.rocketmq.message_ids import is_message_id, message_id, offset_of_id
from commitlake.pipelines.storage.rocketmq.names import (
    DEAD_LETTER_PREFIX,
    HOLDING_TOPICS,
    RETRY_PREFIX,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.properties import properties_map, property_value
from commitlake.pipelines.storage.rocketmq.redaction import has_content, is_erased
from commitlake.pipelines.storage.rocketmq.upstream import is_first_stored_between, upstream_message_id
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import text_literal
from commitlake.pipelines.storage.views.bodies import (
    decompressed_body,
    is_compressed,
    may_be_compressed,
    only_compressed,
)
from commitlake.pipelines.storage.views.histories import CANCELS
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.retries import retry_origin_sql
from commitlake.pipelines.storage.views.states import State
from commitlake.schemas import COMMITLOG, CONSUMER_OFFSETS

# A body search has no index, so it reads at most this many of the newest records that meet the other conditions.
MAX_SCANNED_BODIES = 100_000


@dataclass(frozen=True)
class ScanLimit:
    """The oldest record that a body search read before it reached its bound of `records` records."""

    records: int
    physical_offset: int
    store_timestamp: int


def matching_records(
    snapshot: Snapshot, request: SearchRequest, positions: ReadPositions
) -> tuple[DataFrame, ScanLimit | None]:
    """Return the records that match, ignoring the page cursor, and where a body search stopped if it hit its bound."""
    rows = _candidates(snapshot, request, positions)
    if request.state is not None:
        rows = rows.join(_in_state(snapshot, request), "physical_offset", "left_semi")
    if request.begin is not None or request.end is not None:
        rows = rows.where(is_first_stored_between(request.begin, request.end))
    if request.below is not None:
        rows = rows.where(F.col("physical_offset") < request.below)
    if request.text is None:
        return rows, None
    rows = rows.where(has_content())
    limit = scan_limit(rows, MAX_SCANNED_BODIES)
    if limit is not None:
        rows = rows.where(F.col("physical_offset") >= limit.physical_offset)
    return _containing(snapshot, rows, request.text), limit


def scan_limit(rows: DataFrame, records: int) -> ScanLimit | None:
    """Find where the newest `records` rows end, without reading bodies. Returns None if there are no more than that."""
    newest = rows.select("physical_offset", "store_timestamp").orderBy(F.desc("physical_offset"))
    edge = newest.offset(records - 1).limit(2).collect()
    return ScanLimit(records, *edge[0]) if len(edge) == 2 else None


def _candidates(snapshot: Snapshot, request: SearchRequest, positions: ReadPositions) -> DataFrame:
    """Apply the key, id, topic and view. The result has RECORD_COLUMNS and `body`."""
    found = None
    if request.id is not None:
        found = _with_id(snapshot, request.id)
    elif request.key is not None:
        found = rows_with_key(snapshot, request.key, None)
    if request.view is not None:
        is_unread = request.view == UNREAD
        rows = (
            _unread(snapshot, request, positions) if is_unread else _in_view(snapshot, request.view, request)
        )
        return (
            rows
            if found is None
            else rows.join(found.select("physical_offset"), "physical_offset", "left_semi")
        )
    if found is not None:
        if request.topic is None:
            return found
        return found.where(_belongs_to(request.topic, F.col("properties").getItem))
    if request.topic is None:  # the state is the only condition
        return snapshot.read(COMMITLOG)
    belongs = _belongs_to(request.topic, partial(property_value, F.col("properties")))
    # A message can be expired, or still be a dead letter, after its first record has lost its content.
    is_listed = F.lit(True) if request.state is not None else has_content() | is_erased()
    return snapshot.read(COMMITLOG).where(belongs & is_listed)


def _in_state(snapshot: Snapshot, request: SearchRequest) -> DataFrame:
    """Return the offset of the first record of each message that is in the requested state."""
    states = read_states(snapshot, None if request.topic is None else [request.topic]).where(
        F.col("state") == F.lit(request.state)
    )
    # An erased message is erased in every group, whether or not the group reads its topic.
    if request.group is not None and request.state != State.ERASED:
        states = states.where(F.col("group") == request.group)
    if request.topic is not None:
        states = states.where(F.col("topic") == request.topic)
    return states.select("physical_offset")


def _with_id(snapshot: Snapshot, text: str) -> DataFrame:
    """Find records by the store's id, an upstream broker's id or the unique key. All three look alike."""
    is_hex = re.fullmatch(r"[0-9a-fA-F]{32,}", text)
    found = []
    for key in sorted({text, text.upper()} if is_hex else {text}):
        has_id = (F.col("unique_key") == key) | (upstream_message_id() == key)
        # The lookup handles a key of several words only with its own test.
        found.append(rows_with_key(snapshot, key, None, None if " " in key else has_id).where(has_id))
    if is_message_id(text):
        # The raw log, unlike the `messages` view, has erased records.
        is_named = (F.col("physical_offset") == offset_of_id(text)) & (message_id() == text.upper())
        named = snapshot.read(COMMITLOG).where(is_named)
        found.append(named.withColumn("properties", properties_map(F.col("properties"))))
    return reduce(DataFrame.unionByName, (rows.select(*RECORD_COLUMNS, "body") for rows in found))


def _in_view(snapshot: Snapshot, view: str, request: SearchRequest) -> DataFrame:
    rows = ViewReader(snapshot).frame(view)
    if request.topic is not None:
        sent_to = F.col("original_topic" if view in GROUP_VIEWS else "real_topic")
        rows = rows.where((sent_to == request.topic) | (F.col("topic") == request.topic))
    if request.group is not None and view in GROUP_VIEWS:
        rows = rows.where(F.col("group") == request.group)
    return rows


def _unread(snapshot: Snapshot, request: SearchRequest, positions: ReadPositions) -> DataFrame:
    """Return the records in a topic's queues that a group has yet to finish."""
    topic, group = request.topic, request.group
    assert topic is not None, "a request for unread messages has a topic"
    assert group is not None, "and a group"
    starts = {
        queue: F.lit(offset) for queue, offset in positions.offsets.get(topic, {}).get(group, {}).items()
    }
    origin = F.expr(retry_origin_sql(text_literal(group)))
    for queue in starts:
        if (retries := positions.retries.get((topic, queue))) is not None:
            behind = {name: F.lit(offset) for name, offset in retries.behind.items()}
            starts[queue] = _looked_up(behind, origin, retries.surveyed_to)
    is_unread = F.col("queue_offset") >= _looked_up(starts, F.col("queue_id"), 0)
    is_unread &= _is_left_behind(snapshot, group, topic, origin)
    return snapshot.read(COMMITLOG).alias("log").where((F.col("topic") == topic) & is_unread & has_content())


def _is_left_behind(snapshot: Snapshot, group: str, topic: str, origin: Column) -> Column:
    """Match the records from the slowest offset on, except those that all clients have finished below their fronts."""
    ahead = {
        queue: each for queue, each in read_key_positions(snapshot, group).items() if queue.topic == topic
    }
    if not ahead:
        return F.lit(True)
    for row in snapshot.rows(CONSUMER_OFFSETS, group=group, topic=topic):
        if not is_position_row(row):
            ahead.setdefault(ReadQueue(topic, row.queue_id, row.client_id), KeyPositions(row.next_offset))
    condition = F.lit(False)
    for client_id in {queue.client_id for queue in ahead}:
        own = [queue for queue in ahead if queue.client_id == client_id]
        indexes = (
            F.when(
                (F.col("queue_id") == queue.queue_id) & (origin == queue.origin if queue.origin else True),
                number,
            )
            for number, queue in enumerate(own)
        )
        condition |= is_unfinished(
            [*map(ahead.__getitem__, own), KeyPositions(0)], F.coalesce(*indexes, F.lit(len(own)))
        )
    return condition


def _looked_up(offsets: Mapping[Any, Column], key: Column, default: int) -> Column:
    return F.coalesce(*(F.when(key == name, offset) for name, offset in offsets.items()), F.lit(default))


def _belongs_to(name: str, property_of: Callable[[str], Column]) -> Column:
    """Match a topic's records, and the pending messages, retries and dead letters that system topics hold for it."""
    topic = F.col("topic")
    is_cancellation = (topic == TIMER_TOPIC) & property_of(CANCELS).isNotNull()
    is_held = topic.isin(*HOLDING_TOPICS)
    is_of_group = topic.startswith(RETRY_PREFIX) | topic.startswith(DEAD_LETTER_PREFIX)
    is_pending = is_held & (property_of("REAL_TOPIC") == name) & ~is_cancellation
    is_retry = (is_held | is_of_group) & (property_of("RETRY_TOPIC") == name)
    return (topic == name) | is_pending | is_retry


def _containing(snapshot: Snapshot, rows: DataFrame, text: str) -> DataFrame:
    plain = rows.where(~is_compressed() & contains_text(F.col("body"), text))
    if not may_be_compressed(snapshot):
        return plain
    # A separate branch keeps uncompressed bodies out of the Python UDF.
    content = decompressed_body(F.col("body"), snapshot.store.settings["maxUnpackedBytes"])
    return plain.unionByName(only_compressed(rows).where(contains_text(content, text)))
