"""Notice when Debezium's positions start anew, as after a failover of the database, and keep them increasing.

Each restart begins an era, whose number is added to the positions. A lower position alone proves nothing: connectors repeat
messages, queues overtake each other, and a transaction's time is when its statement began.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.events import RowEvent, StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.plan import Moment, TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import Restart
from commitlake.pipelines.lake.feeds.model.statements import AlterTable
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset, SourceMs, SourcePosition, Stamp
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.storage.store.sql_text import text_literal

# Added to the positions after each restart of the source's numbering. They have up to 36 digits.
ERA = 10**36
# The digits of a MySQL position below this are the offset in the binlog file and the row.
_FILE = 10**24
# How long a statement and a change may have waited for each other's locks.
_LOCK_MS = 60_000


@dataclass
class _Seen:
    """The greatest positions and times so far, and the event with the greatest position if it is of this round."""

    rows: SourcePosition = NEVER
    rows_ms: SourceMs = NEVER
    cleared: SourcePosition = NEVER
    top: SourcePosition = NEVER
    top_ms: SourceMs = NEVER
    stamp: Stamp = NEVER
    server: str = ""
    event: TableEvent | None = None

    def add(self, event: TableEvent) -> None:
        span = event.span
        if isinstance(event, RowEvent):
            self.rows, self.rows_ms = max(self.rows, span.last_position), max(self.rows_ms, span.last_ms)
        elif not (event.is_snapshot or all(isinstance(each, AlterTable) for each in event.statements)):
            self.cleared = max(self.cleared, span.last_position)
        if span.last_position >= self.top:
            self.top, self.server, self.event = span.last_position, _server(event) or self.server, event
        self.top_ms, self.stamp = max(self.top_ms, span.last_ms), max(self.stamp, span.last_stamp)

    def is_interleaved(self, event: TableEvent) -> bool:
        setter = self.event
        return (
            setter is not None
            and setter.topic == event.topic
            and event.span.first_offset < setter.span.last_offset
        )

    def is_restart(self, event: TableEvent) -> bool:
        span, setter = event.span, self.event
        if span.first_position >= self.top:
            return False
        if event.is_snapshot and 0 < span.first_stamp < self.stamp:
            return (
                False  # its time is when it was read, but the connector sent it before what has overtaken it
            )
        if self.server and _server(event) not in ("", self.server) and span.first_ms >= self.top_ms:
            is_later_file = span.first_ms > self.top_ms and span.first_position // _FILE != self.top // _FILE
            return is_later_file or not self.is_interleaved(event)  # two masters take turns in one file
        if setter and setter.topic == event.topic and span.first_offset < setter.span.first_offset:
            return False
        is_much_later = span.first_ms > self.top_ms + _LOCK_MS
        if isinstance(event, StatementEvent):
            return is_much_later
        return self._contradicts_rows(event) or (is_much_later and span.first_position < self.cleared)

    def _contradicts_rows(self, event: RowEvent) -> bool:
        span = event.span
        if _server(event) and span.first_position // _FILE < self.rows // _FILE:
            return span.last_ms >= self.rows_ms  # the first of them may be repeats
        return span.first_position < self.rows and span.first_ms > self.rows_ms


def with_eras(events: Sequence[TableEvent], plans: Mapping[TableName, TablePlan]) -> list[TableEvent]:
    """Add eras to the events of tables that statements connect, and note the restarts in their plans."""
    restarts = max((list(plan.state.debezium.restarts) for plan in plans.values()), key=len)
    for plan in plans.values():
        _adopt(plan, restarts[len(plan.state.debezium.restarts) :])
    seen = _applied(plans)
    for event in sorted(
        filter(_is_evidence, events), key=lambda each: (each.span.last_ms, each.span.first_offset)
    ):
        span = event.span
        if seen.is_restart(in_era(event, restarts)):
            until_ms = max(seen.top_ms, span.first_ms)
            # If a broker was down, the log has the eras mixed, and only the time and lane tell them apart.
            topic = "" if seen.is_interleaved(event) else event.topic
            restarts.append(
                Restart(topic, span.first_offset, event.lane, span.first_ms, until_ms, span.first_stamp)
            )
            for plan in plans.values():
                if plan.state.columns and not plan.state.key and isinstance(event, RowEvent):
                    plan.doubt(problems.RESTART, Moment.of(event))
        seen.add(in_era(event, restarts))
    for plan in plans.values():
        plan.state.debezium.restarts, plan.state.debezium.server = list(restarts), seen.server
    return [in_era(event, restarts) for event in events]


def _adopt(plan: TablePlan, restarts: Sequence[Restart]) -> None:
    """A table that began after a restart has not seen it, so its watermark lacks that era."""
    if eras := sum(plan.applied.time_ms > each.until_ms for each in restarts):
        position = SourcePosition(plan.applied.position + eras * ERA)
        plan.applied = plan.watermark = replace(plan.applied, position=position)


def era_sql(restarts: Sequence[Restart]) -> str:
    """Return the terms to add to the `place` of a parsed message."""
    return "".join(f" + IF({_follows_sql(each)}, {ERA}BD, 0)" for each in restarts)


def _follows_sql(restart: Restart) -> str:
    is_later = f"offset >= {restart.offset}"
    is_in_order = f"({is_later}) = (stamp >= {restart.stamp})" if restart.stamp else "true"
    by_time = f"time_ms > {restart.until_ms} OR lane = {text_literal(restart.lane)} AND time_ms >= {restart.since_ms}"
    return f"IF(topic = {text_literal(restart.topic)} AND {is_in_order}, {is_later}, {by_time})"


def _follows(restart: Restart, event: TableEvent, offset: Offset, time_ms: SourceMs, stamp: Stamp) -> bool:
    """The log decides within the restart's topic, unless a stopped broker has held one of the two messages."""
    is_later = offset >= restart.offset
    if event.topic == restart.topic and (not restart.stamp or is_later == (stamp >= restart.stamp)):
        return is_later
    return time_ms > restart.until_ms or (event.lane == restart.lane and time_ms >= restart.since_ms)


def in_era[E: TableEvent](event: E, restarts: Sequence[Restart]) -> E:
    """Add the eras to an event's positions, as `era_sql` does to each message's."""

    def era(offset: Offset, time_ms: SourceMs, stamp: Stamp) -> int:
        return ERA * sum(_follows(each, event, offset, time_ms, stamp) for each in restarts)

    span = event.span
    first = span.first_position + era(span.first_offset, span.first_ms, span.first_stamp)
    last = span.last_position + era(span.last_offset, span.last_ms, span.last_stamp)
    return replace(event, span=span.at(first, last))


def _applied(plans: Mapping[TableName, TablePlan]) -> _Seen:
    seen = _Seen()
    for plan in plans.values():
        state, mark = plan.state, plan.applied
        if plan.replayed_to is not None:
            continue  # it meets its messages again, and knows their restarts
        if (top := max(mark.position, state.history.statement_at)) > seen.top:
            seen.top, seen.server = top, state.debezium.server
        seen.stamp = max(seen.stamp, mark.stamp)
        seen.rows, seen.rows_ms = max(seen.rows, mark.position), max(seen.rows_ms, mark.time_ms)
        seen.cleared, seen.top_ms = (
            max(seen.cleared, state.history.cleared_at),
            max(seen.top_ms, mark.time_ms, state.history.statement_ms),
        )
    return seen


def _is_evidence(event: TableEvent) -> bool:
    """The rows of an incremental snapshot have the clock's time, and a position that they only borrow."""
    return event.has_positions and (
        isinstance(event, StatementEvent) or event.is_snapshot or not event.is_read
    )


def _server(event: TableEvent) -> str:
    """Return MySQL's server id. Snapshots have none."""
    server = event.lane.partition(" ")[0]
    return "" if server == "0" else server
