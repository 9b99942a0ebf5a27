"""Find one page of messages by key, id, or topic and time.

One query finds the newest matching offsets without reading bodies, and a second reads only those messages.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import DataFrame, Row
from pyspark.sql import functions as F

from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.reading.query.lookup import key_hash, messages_at_offsets
from commitlake.pipelines.reading.query.queues import coverage_if_behind, expect_topic
from commitlake.pipelines.storage.dispatch.entries import message_index_entries
from commitlake.pipelines.storage.rocketmq.message_ids import is_message_id, offset_of_id
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.rocketmq.upstream import upstream_message_id
from commitlake.pipelines.storage.store.progress import followed_rows
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import is_compressed
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG, MESSAGE_INDEX

PAGE_SIZE = 50
PREVIEW_CHARS = 120


@dataclass(frozen=True)
class ResultPage:
    """Message summaries, newest first. `next_before` is the `before` parameter of the next page, if there is one."""

    messages: Sequence[Row]
    next_before: int | None = None


def find_messages(snapshot: Snapshot, request: SearchRequest) -> ResultPage:
    """Return the newest matching messages, including undispatched ones. Raises BadInput for an unknown topic."""
    if request.topic is not None:
        expect_topic(snapshot, request.topic)
    # The index may point into a truncated part of the log, so `matches` checks the key on the message too.
    found: list[Row] = []
    if request.id is not None:
        found = _by_store_id(snapshot, request, request.id.upper())
        if found and snapshot.is_empty(
            ARCHIVE_POSITIONS
        ):  # otherwise an upstream broker may have used the id too
            return ResultPage(found)
        is_hex = re.fullmatch(r"[0-9a-fA-F]{32,}", request.id)
        keys = [request.id, request.id.upper()] if is_hex else [request.id]
        candidates = _index_entries(snapshot, keys, request.topic)
        matches = F.col("unique_key").isin(keys) | upstream_message_id().isin(keys)
    elif request.key is not None:
        candidates = _index_entries(snapshot, [request.key], request.topic)
        matches = (F.col("unique_key") == request.key) | F.array_contains("keys", request.key)
    else:
        candidates, matches = snapshot.read(COMMITLOG).where(has_content()), F.lit(True)
    newest = _restrict(candidates, request).select("physical_offset").orderBy(F.desc("physical_offset"))
    offsets = [row.physical_offset for row in newest.limit(PAGE_SIZE + 1).collect()]
    if not offsets:
        return ResultPage(found)
    messages = _restrict(messages_at_offsets(snapshot, offsets[:PAGE_SIZE]), request).where(matches)
    found += [row for row in _summaries(messages) if row not in found]
    return ResultPage(found, offsets[PAGE_SIZE - 1] if len(offsets) > PAGE_SIZE else None)


def _by_store_id(snapshot: Snapshot, request: SearchRequest, message_id: str) -> list[Row]:
    """Look up an id that the store assigned, which contains the message's physical offset."""
    if not is_message_id(message_id) or offset_of_id(message_id) < 0:
        return []
    found = messages_at_offsets(snapshot, [offset_of_id(message_id)])
    return [row for row in _summaries(_restrict(found, request)) if row.message_id == message_id]


def _index_entries(snapshot: Snapshot, keys: list[str], topic: str | None) -> DataFrame:
    """Return topic, store time and physical offset of each message that has one of the keys, even if not indexed yet."""
    entries = followed_rows(snapshot, MESSAGE_INDEX)
    if topic is not None:  # the index is sorted by this hash
        entries = entries.where(F.col("key_hash").isin([key_hash(topic, key) for key in keys]))
    if (indexed_to := coverage_if_behind(snapshot, MESSAGE_INDEX)) is not None:
        entries = entries.unionByName(message_index_entries(snapshot.read_after(COMMITLOG, indexed_to)))
    return (
        entries.where(F.col("key").isin(keys))
        .select("topic", "store_timestamp", "physical_offset")
        .distinct()
    )


def _restrict(rows: DataFrame, request: SearchRequest) -> DataFrame:
    """Filter messages or index entries by the request's topic, time range and page."""
    if request.topic is not None:
        rows = rows.where(F.col("topic") == request.topic)
    if request.begin is not None:
        rows = rows.where(F.col("store_timestamp") >= request.begin)
    if request.end is not None:
        rows = rows.where(F.col("store_timestamp") <= request.end)
    if request.before is not None:
        rows = rows.where(F.col("physical_offset") < request.before)
    return rows


def _summaries(messages: DataFrame) -> list[Row]:
    rows = messages.select(
        *("physical_offset", "message_id", "store_timestamp", "topic", "tags", "keys"),
        F.substring("body_text", 1, PREVIEW_CHARS).alias("preview"),
        is_compressed().alias("is_compressed"),
    )
    return sorted(rows.collect(), key=lambda row: -row.physical_offset)
