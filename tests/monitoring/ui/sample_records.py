"""Log records for tests that need no Spark."""

from pyspark.sql import Row

from commitlake.pipelines.monitoring.ui.history import MessageHistory
from commitlake.pipelines.monitoring.ui.records import RECORD_COLUMNS, LogRecord
from tests.harness import HALF, OP, SCHEDULE, START_MS, WHEEL, raw

DUE_MS = START_MS + 60_000
IMPORTED = {"append_id": "import:0"}

# Upper-case names are properties, and the others are columns.
DELAYED = {"topic": SCHEDULE, "REAL_TOPIC": "T", "due_ms": DUE_MS}
TIMED = {"topic": WHEEL, "REAL_TOPIC": "T", "due_ms": DUE_MS, "TIMER_OUT_MS": DUE_MS - 1_000}
CANCEL = TIMED | {"UNIQ_KEY": "other", "TIMER_DEL_UNIQKEY": "T+u", "origin_offset": None}
PREPARED = {"topic": HALF, "REAL_TOPIC": "T", "due_ms": DUE_MS}
BROKER_MARKER = {"topic": OP, "UNIQ_KEY": "", "ends": frozenset({0})}
BACKOFF = DELAYED | {"REAL_TOPIC": "%RETRY%g", "RETRY_TOPIC": "T", "reconsume_times": 1}
RETRY = {"topic": "%RETRY%g", "RETRY_TOPIC": "T", "reconsume_times": 1}
DEAD = {"topic": "%DLQ%g", "RETRY_TOPIC": "T", "reconsume_times": 2}


def record(offset: int, fields: dict, pop_groups: dict | None = None) -> LogRecord:
    plain = {
        "topic": "T",
        "append_id": "put",
        "born_timestamp": START_MS,
        "store_timestamp": START_MS + offset,
    }
    zeros = (
        "queue_id",
        "queue_offset",
        "sys_flag",
        "body_crc",
        "reconsume_times",
        "prepared_transaction_offset",
    )
    properties = raw(**{"UNIQ_KEY": "u"} | {name: value for name, value in fields.items() if name.isupper()})
    values = dict.fromkeys(RECORD_COLUMNS) | dict.fromkeys(zeros, 0) | plain | fields
    row = Row(**values | {"physical_offset": offset, "properties": properties})
    return LogRecord.of(row, pop_groups or {}, fields.get("ends", frozenset()))


def records(*rows: dict) -> list[LogRecord]:
    return [record(offset, fields) for offset, fields in enumerate(rows)]


def local(*rows: dict) -> MessageHistory:
    """A message of this store, in which each record was derived from the one before."""
    derived = [
        {"origin_offset": 0, "source_offset": offset, "claim": "settle"} | row
        for offset, row in enumerate(rows[1:])
    ]
    derived = [row | {"source_offset": None} if row["origin_offset"] is None else row for row in derived]
    return MessageHistory(records(rows[0], *derived))
