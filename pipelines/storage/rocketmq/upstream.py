"""Where an archived message came from, as recorded in its `append_id`.

The id is `archive MESSAGE_ID STORE_MS QUEUE_ID QUEUE_OFFSET BROKER_NAME`. Keeping this in the row makes it atomic with the
append, and lets it follow the message through replication, compaction and retention without changing the log's schema.
Batch ids cannot contain spaces, so no other append has such an id.
"""

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.times import timestamp_sql

ARCHIVE_WORD = "archive"
# A range, because Delta skips files by it.
IS_ARCHIVED_SQL = f"(append_id >= '{ARCHIVE_WORD} ' AND append_id < '{ARCHIVE_WORD}!')"

_FIELDS = ("message_id", "store_timestamp", "queue_id", "queue_offset", "broker_name")
_TYPES = {"store_timestamp": "BIGINT", "queue_id": "INT", "queue_offset": "BIGINT"}


def is_archived() -> Column:
    """Match the log rows that `archive` appended."""
    return F.expr(IS_ARCHIVED_SQL)


def upstream_sql(name: str, append_id: str = "append_id") -> str:
    """Return SQL for one field of an archived row's origin."""
    field = f"get(split({append_id}, ' ', {len(_FIELDS) + 1}), {_FIELDS.index(name) + 1})"
    return f"try_cast({field} AS {_TYPES[name]})" if name in _TYPES else field


def upstream_queue() -> Column:
    """Return `QUEUE_ID BROKER_NAME` of an archived row, or null. It is several times as fast as `upstream_sql`."""
    append_id, fields = F.col("append_id"), (ARCHIVE_WORD, *_FIELDS)
    queue_id = F.substring_index(F.substring_index(append_id, " ", fields.index("queue_id") + 1), " ", -1)
    before_broker = F.substring_index(append_id, " ", fields.index("broker_name"))
    return F.when(is_archived(), F.concat(queue_id, F.substr(append_id, F.octet_length(before_broker) + 1)))


def upstream_message_id() -> Column:
    """Return the id that the upstream broker assigned, or null if the row was not archived."""
    return F.when(is_archived(), F.substring_index(F.substring_index("append_id", " ", 2), " ", -1))


def upstream_struct_sql(append_id: str = "append_id") -> str:
    """Return SQL for the struct `upstream` of an archived row."""
    fields = {name: upstream_sql(name, append_id) for name in ("broker_name", "queue_id", "queue_offset")}
    fields["store_time"] = timestamp_sql(upstream_sql("store_timestamp", append_id))
    fields["message_id"] = upstream_sql("message_id", append_id)
    return "named_struct(" + ", ".join(f"'{name}', {value}" for name, value in fields.items()) + ")"


def first_stored_ms() -> Column:
    """Return when a row was first stored: by its upstream broker if it was archived, otherwise by this store."""
    return F.when(is_archived(), F.expr(upstream_sql("store_timestamp"))).otherwise(F.col("store_timestamp"))


def is_first_stored_between(begin_ms: int | None, end_ms: int | None) -> Column:
    """Match the rows whose `first_stored_ms` is within inclusive bounds, each of which is optional."""

    def is_between(time_ms: Column) -> Column:
        is_late_enough = F.lit(True) if begin_ms is None else time_ms >= begin_ms
        return is_late_enough if end_ms is None else is_late_enough & (time_ms <= end_ms)

    # The first condition is implied by the second. Delta skips files by it.
    return (is_archived() | is_between(F.col("store_timestamp"))) & is_between(first_stored_ms())
