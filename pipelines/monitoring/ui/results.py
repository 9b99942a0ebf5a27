"""Answer a search with one page of messages, each with its state.

A message can have many records. The newest matching records are grouped on the driver to count the messages, and only
those on the page get their history and body read.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.formatting import nearest
from commitlake.pipelines.monitoring.ui.body_text import text_pattern
from commitlake.pipelines.monitoring.ui.history import MessageHistory, Status, group_by_message
from commitlake.pipelines.monitoring.ui.matching import ScanLimit, matching_records
from commitlake.pipelines.monitoring.ui.order import ResultOrder, SortKey
from commitlake.pipelines.monitoring.ui.positions import ReadPositions
from commitlake.pipelines.monitoring.ui.records import LogRecord
from commitlake.pipelines.monitoring.ui.related import is_among, newest_records, read_histories
from commitlake.pipelines.monitoring.ui.request import (
    GROUP_VIEWS,
    UNREAD,
    SearchFieldError,
    SearchRequest,
    about_field,
)
from commitlake.pipelines.monitoring.ui.states import awaiting_groups, message_status, status_in_group
from commitlake.pipelines.reading.query.lookup import messages_at_offsets
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.store.snapshot import Snapshot

PAGE_SIZE = 50
# A search with more matching records reports a lower bound instead of a total.
MAX_COUNTED_RECORDS = 2_000
PREVIEW_CHARS, CHARS_BEFORE_MATCH = 120, 30


@dataclass(frozen=True)
class MessageSummary:
    """One row of results.

    Attributes:
        record: The message's newest record that matches the search.
        preview: An excerpt of the body, or None if it is not uncompressed text.
        awaited_by: The groups that have yet to receive the message, among those that were searched.
    """

    record: LogRecord
    status: Status
    preview: str | None
    awaited_by: Sequence[str]

    @property
    def physical_offset(self) -> int:
        return self.record.physical_offset


@dataclass(frozen=True)
class ResultPage:
    """A page of messages, ordered by their newest matching record.

    Attributes:
        total: The number of matching messages on all pages. A lower bound unless `is_total_exact`.
        skipped: The number of messages on earlier pages, if it is known.
        next_before: The `before` parameter of the next page, if there is one.
        scan_limit: Where a body search stopped, if older records remain.
    """

    messages: Sequence[MessageSummary]
    total: int
    is_total_exact: bool
    skipped: int | None
    next_before: int | None
    scan_limit: ScanLimit | None


def find_messages(snapshot: Snapshot, request: SearchRequest) -> ResultPage:
    """Search the log, including undispatched records. Raises BadInput for an unknown topic or group."""
    positions = ReadPositions.read(snapshot)
    if request.topic is not None:
        with about_field("topic"):
            expect_topic(snapshot, request.topic)
    rows, limit = matching_records(snapshot, request, positions)
    order = ResultOrder.of(snapshot)
    before = None if request.before is None else order.key_at(snapshot, request.before)
    newest, is_exact = _newest_per_message(rows, request, positions, order)
    # A deleted group can still have retries and dead letters.
    if request.group is not None and not (newest and request.view in GROUP_VIEWS):
        _expect_group(snapshot, positions, request.group)
    total, has_older = len(newest), not is_exact
    skipped: int | None = 0
    if before is not None and is_exact:
        newest = [record for record in newest if order.key(record) < before]
        skipped = total - len(newest)
    elif before is not None:
        older = rows.where(order.is_before(before))
        (newest, is_rest), skipped = _newest_per_message(older, request, positions, order), None
        has_older = not is_rest

    page = newest[:PAGE_SIZE]
    next_before = page[-1].physical_offset if page and (has_older or len(newest) > PAGE_SIZE) else None
    histories = read_histories(snapshot, positions, page)
    # A history can link records that did not look related among the matches alone.
    distinct = {id(histories[record.physical_offset]): record for record in reversed(page)}
    total -= len(page) - len(distinct)
    page = sorted(distinct.values(), key=order.key, reverse=True)
    found = [(record, histories[record.physical_offset]) for record in page]
    if before is not None and not is_exact:
        found = _without_earlier_pages(rows, found, order, before)
    return ResultPage(_summaries(snapshot, request, found), total, is_exact, skipped, next_before, limit)


def _newest_per_message(
    rows: DataFrame, request: SearchRequest, positions: ReadPositions, order: ResultOrder
) -> tuple[list[LogRecord], bool]:
    """Return the newest record of each message in `rows`, newest first, and whether all rows were considered."""
    # Sorting a whole topic is cheaper by its keys alone.
    if not (request.key or request.id or request.text or request.state) and request.view in (None, UNREAD):
        rows = order.newest(rows, MAX_COUNTED_RECORDS + 1)
    records = newest_records(rows, positions, MAX_COUNTED_RECORDS + 1, order)
    newest = [max(message, key=order.key) for message in group_by_message(records[:MAX_COUNTED_RECORDS])]
    return sorted(newest, key=order.key, reverse=True), len(records) <= MAX_COUNTED_RECORDS


def _without_earlier_pages(
    rows: DataFrame, found: list[tuple[LogRecord, MessageHistory]], order: ResultOrder, before: SortKey
) -> list[tuple[LogRecord, MessageHistory]]:
    """Drop the messages that an earlier page has listed, because they also have a matching record above the cursor."""
    newer = {
        record.physical_offset
        for _, history in found
        for record in history.records
        if order.key(record) >= before
    }
    if not newer:
        return found
    listed = {
        row[0] for row in rows.where(is_among("physical_offset", newer)).select("physical_offset").collect()
    }
    return [
        (record, history)
        for record, history in found
        if listed.isdisjoint(each.physical_offset for each in history.records)
    ]


def _summaries(
    snapshot: Snapshot,
    request: SearchRequest,
    found: Sequence[tuple[LogRecord, MessageHistory]],
) -> list[MessageSummary]:
    shown = [(history.record_to_show(record), history) for record, history in found]
    previews = _previews(snapshot, [record.physical_offset for record, _ in shown], request.text)
    summaries = []
    for record, history in shown:
        status = (
            message_status(history, request.state)
            if request.group is None
            else status_in_group(request.group, history)
        )
        awaited_by = [group for group in awaiting_groups(history) if request.group in (None, group)]
        summaries.append(MessageSummary(record, status, previews.get(record.physical_offset), awaited_by))
    return summaries


def _previews(snapshot: Snapshot, offsets: Sequence[int], text: str | None) -> dict[int, str | None]:
    """Read an excerpt of each body, by physical offset."""
    if not offsets:
        return {}
    excerpt = body_excerpt(F.col("body_text"), text)
    rows = messages_at_offsets(snapshot, offsets).select("physical_offset", excerpt).collect()
    # Browsers drop NUL characters, which would make binary data look like text.
    return {offset: None if preview is None or "\0" in preview else preview for offset, preview in rows}


def body_excerpt(body: Column, text: str | None) -> Column:
    """Return the start of a body, or the part around the text that was searched for."""
    start, length = F.lit(1), F.lit(PREVIEW_CHARS)
    if text is not None:
        pattern = F.lit(text_pattern(text))
        match = F.regexp_substr(body, pattern)
        # Not `regexp_instr`, which counts an emoji as two characters.
        start = F.greatest(F.position(match, body) - CHARS_BEFORE_MATCH, start)
        length = F.greatest(length, CHARS_BEFORE_MATCH + F.length(match))  # only a whole match is highlighted
    return F.concat(
        F.when(start > 1, "…").otherwise(""),
        F.substring(body, start, length),
        F.when(F.length(body) >= start + length, "…").otherwise(""),
    )


def _expect_group(snapshot: Snapshot, positions: ReadPositions, group: str) -> None:
    known = {*read_groups(snapshot), *(name for readers in positions.offsets.values() for name in readers)}
    if group not in known:
        raise SearchFieldError(
            f"This store has no consumer group {group!r}{nearest(group, known) or '.'} The report lists its groups.",
            "group",
            code="GROUP_NOT_FOUND",
        )
