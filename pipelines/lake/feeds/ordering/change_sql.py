"""The SQL that the `ChangeOrder` of every format shares with the merge."""

from collections.abc import Iterable, Iterator
from itertools import groupby

from commitlake.pipelines.lake.feeds.model.events import RowEvent
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.storage.store.sql_text import text_literal

# The values of the column `phase`, which sorts a key's stored row and its changes before anything else does.
PHASE_REPLAYED, PHASE_STORED, PHASE_SNAPSHOT, PHASE_NEW = range(4)
# A finding: Canal's key update may have overtaken changes of the former key, which are in another queue.
EARLY_MOVE = "early_move"


def position_literal(position: int) -> str:
    return f"{position}L" if position < 2**63 else f"{position}BD"


def with_finding(condition: str, kind: str) -> str:
    """Return the column `findings`, with one more for the rows that match a condition."""
    return f"IF({condition}, concat(findings, ',{kind}'), findings)"


def sent_as_sql(origin: str, name: TableName) -> str:
    """Match the parsed messages of one source and table."""
    namespace = f"= {text_literal(name[1])}" if len(name) > 2 else "IS NULL"
    return (
        f"`table` = {text_literal(name[-1])} AND database = {text_literal(name[0])} AND namespace {namespace} "
        f"AND origin = {text_literal(origin)}"
    )


def position_ranges(rows: Iterable[RowEvent], start: Offset) -> Iterator[str]:
    """Match the messages of some events from an offset on. A table that was renamed has some under each name."""
    for _, run in groupby(rows, lambda event: event.table):
        events = list(run)
        spans = [event.span for event in events]
        first, last = min(each.first_position for each in spans), max(each.last_position for each in spans)
        for sent_as in sorted({event.sent_as for event in events}):
            yield (
                f"{sent_as_sql(*sent_as)} AND offset >= {max(start, min(each.first_offset for each in spans))} "
                f"AND position BETWEEN {position_literal(first)} AND {position_literal(last)}"
            )
