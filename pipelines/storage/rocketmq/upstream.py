"""Where an archived message came from, as recorded in its `append_id`.

The id is `archive MESSAGE_ID STORE_MS QUEUE_ID QUEUE_OFFSET BROKER_NAME`. Keeping this in the row makes it atomic with the
append, and lets it follow the message through replication, compaction and retention without changing the log's schema.
Batch ids cannot contain spaces, so no other append has such an id.
"""

from pyspark.sql import Column
from pyspark.sql import functions as F

ARCHIVE_WORD = "archive"
# A range, because Delta skips files by it.
IS_ARCHIVED_SQL = f"(append_id >= '{ARCHIVE_WORD} ' AND append_id < '{ARCHIVE_WORD}!')"

_FIELDS = ("message_id", "store_timestamp", "queue_id", "queue_offset", "broker_name")
_TYPES = {"store_timestamp": "BIGINT", "queue_id": "INT", "queue_offset": "BIGINT"}


def is_archived() -> Column:
    """Match the log rows that `archive` appended."""
    return F.expr(IS_ARCHIVED_SQL)


def upstream_sql(name: str) -> str:
    """Return SQL for one field of an archived row's origin."""
    field = f"get(split(append_id, ' ', {len(_FIELDS) + 1}), {_FIELDS.index(name) + 1})"
    return f"try_cast({field} AS {_TYPES[name]})" if name in _TYPES else field


def upstream_message_id() -> Column:
    """Return the id that the upstream broker assigned, or null if the row was not archived."""
    return F.when(is_archived(), F.expr(upstream_sql("message_id")))
