"""Record the database's time that each source of a feed has reached, from the events that a round has anyway."""

from collections.abc import Iterable

from commitlake.pipelines.lake.feeds.model.events import Event, RowEvent
from commitlake.pipelines.storage.log.time_marks import CHANGED, TimeMark, latest_plausible_ms, record_marks
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.times import format_time


def record_source_times(context: JobContext, events: Iterable[Event], append_seq: int) -> None:
    """Record the newest change of each source and database, also if the feed does not select its table."""
    marks: dict[tuple[str, ...], TimeMark] = {}
    latest_ms = latest_plausible_ms()
    for event in events:
        # A snapshot's rows have the time of their read, which says nothing about the database's log.
        if not isinstance(event, RowEvent) or event.is_read or event.load or event.span.last_ms <= 0:
            continue
        (source, table), span = event.sent_as, event.span
        key = source, table[0]
        if span.last_ms > latest_ms:  # it would keep the tables current while their connector is down
            context.warn_once(
                f"a change of {table[0]} has the future time {format_time(span.last_ms)}, so it does not show that "
                "tables are complete. Check the clocks of the database and of this machine",
                key=f"future change of {key}",
            )
        elif key not in marks or span.last_ms > marks[key].time_ms:
            marks[key] = TimeMark(span.last_ms, span.last_offset + 1, append_seq, stamp=span.last_stamp)
    record_marks(context, CHANGED, marks)
