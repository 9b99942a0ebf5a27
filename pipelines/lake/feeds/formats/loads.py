"""The messages in which `sync --snapshot` loads a table's existing rows into a Canal feed.

A load notes the log's end offset, its barrier, and then reads the table. Every change before the barrier is therefore in
the rows that it reads, and every other change follows the barrier with its whole row. The feed applies the rows as if they
stood at the barrier, and all later changes on top, so nothing has to pause during the read.

The rows are Canal messages of the type INIT. They count only once the load's end marker follows them, so an interrupted
load changes nothing. A round therefore surveys only the markers, which have a queue of their own.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.formats import canal
from commitlake.pipelines.lake.feeds.formats.reader import SNAPSHOT
from commitlake.pipelines.lake.feeds.model.events import Load, RowEvent, Span
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.units import Offset, SourceMs

ROWS_QUEUE, MARKERS_QUEUE = 0, 1
IS_LOADED_ROW = f"topic = '{LOADS_TOPIC}' AND queue_id = {ROWS_QUEUE}"
# A row's values are all in quotes, so only the envelope can match, wherever an erasure's remainder has its fields.
LOAD_ID_SQL = """try_cast(regexp_extract(body_text, '"id":([0-9]+),') AS bigint)"""
# No message of Canal has this shape id, unless its hash is 0.
_SHAPE_ID = 0


@dataclass(frozen=True)
class LoadedTable:
    """A source table as a load found it. `columns` has MySQL's type of each column, in order."""

    database: str
    table: str
    columns: Mapping[str, str]
    key: tuple[str, ...]

    @property
    def name(self) -> tuple[str, str]:
        return self.database, self.table

    def envelope(self, load_id: int) -> dict[str, object]:
        """Return the fields of a message with rows, other than `data`."""
        names = {"id": load_id, "database": self.database, "table": self.table}
        return names | {"type": "INIT", "isDdl": False, "mysqlType": dict(self.columns), "pkNames": self.key}

    def marker(self, load: Load) -> str:
        """Return the body of the end marker."""
        own = {"type": canal.LOAD_END, "barrier": load.barrier, "es": load.ended_ms, "rows": load.rows}
        return json.dumps(self.envelope(load.id) | own | {"feed": load.feed, "legacyText": load.legacy_text})


def load_event(marker: str, offset: Offset) -> RowEvent | None:
    """Return the event for the marker at an offset, or None if it cannot be read. It spans the log from the barrier on."""
    try:
        body = json.loads(marker)
        legacy_text = None if body.get("legacyText") is None else tuple(map(str, body["legacyText"]))
        load = Load(
            int(body["id"]),
            Offset(int(body["barrier"])),
            SourceMs(int(body["es"])),
            int(body["rows"]),
            str(body.get("feed", "")),
            legacy_text,
        )
        name = (str(body["database"]), str(body["table"]))
        shape = canal.shape(_SHAPE_ID, "canal", json.dumps(body["mysqlType"]), json.dumps(body["pkNames"]))
    except ValueError, TypeError, KeyError, AttributeError:
        return None
    if shape is None or not shape.key or not 0 <= load.barrier <= offset:
        return None
    span = Span.of_offsets(load.barrier, offset)
    return RowEvent(LOADS_TOPIC, span, name, (LOADS_TOPIC, name), shape, is_snapshot=True, load=load)


def loaded_rows(messages: DataFrame, event: RowEvent) -> DataFrame:
    """Pick a load's rows, with the columns of a parsed message. Its marker has their header.

    Args:
        messages: Their `physical_offset`, `body_text` and `load_id`.
    """
    assert event.load is not None
    database, table = event.sent_as[1]
    header = {
        "kind": SNAPSHOT, "database": database, "table": table, "origin": LOADS_TOPIC, "lane": "", "op": "INIT",
        "place": event.load.barrier, "shape_id": _SHAPE_ID, "time_ms": 0, "stamp": 0, "digest": 0,
    }  # fmt: skip
    return messages.where(f"load_id = {event.load.id}L").select(
        F.col("physical_offset").alias("offset"),
        F.expr(canal.body_sql("body_text")).alias("body"),
        F.lit(None).cast("string").alias("namespace"),
        *(F.lit(value).alias(name) for name, value in header.items()),
    )
