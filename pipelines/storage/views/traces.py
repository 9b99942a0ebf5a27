"""The `message_traces` view: the records that clients write to RocketMQ's trace topic.

A body holds several records, each ended by 0x02, with fields separated by 0x01. The first field is the record type, which
determines the order of the others. Older clients omit trailing fields.
"""

from commitlake.pipelines.storage.rocketmq.names import TRACE_TOPIC
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.views.view import View

_LAYOUTS = {
    "Pub": "time region group topic id tags keys store_host length cost message_type offset_id success client_host",
    "SubBefore": "time region group request id retries keys client_host",
    "SubAfter": "request id cost success keys return_type time group",
    "EndTransaction": "time region group topic id tags keys store_host message_type transaction state from_check",
    "Recall": "time region group topic id success",
}


def _field(name: str, sql_type: str = "STRING") -> str:
    """Return SQL that extracts a named field from a trace record. NULL if it is absent or is Java's text `null`."""
    return f"try_cast(nullif({_raw_field(name)}, 'null') AS {sql_type})"


def _raw_field(name: str) -> str:
    positions = " ".join(
        f"WHEN '{record_type}' THEN {layout.split().index(name) + 1}"
        for record_type, layout in _LAYOUTS.items()
        if name in layout.split()
    )
    return f"get(parts, CASE get(parts, 0) {positions} END)"


def traced_ids_sql(body_text: str) -> str:
    """Return SQL for the ids of the messages that the records in a trace body refer to, as an array."""
    return _per_record(body_text, _raw_field("id"))


def traced_messages_sql(body_text: str) -> str:
    """Return SQL for an array with the `unique_key`, `topic`, `tags` and `keys` of each record in a trace body."""
    fields = (
        f"{_field('id')} AS unique_key, {_field('topic')} AS topic, {_field('tags')} AS tags, {_KEYS} AS keys"
    )
    return _per_record(body_text, f"struct({fields})")


def _per_record(body_text: str, expression: str) -> str:
    parts = f"transform(split({body_text}, chr(2)), record -> split(record, chr(1)))"
    return f"transform({parts}, parts -> {expression})"


_KEYS = f"coalesce(array_remove(split({_field('keys')}, ' '), ''), array())"


MESSAGE_TRACES = View(
    "message_traces",
    "One row per client trace record: a message was sent, consumed or recalled, or its transaction ended.",
    f"""
SELECT
    get(parts, 0) AS trace_type,
    {timestamp_sql(_field("time", "BIGINT"))} AS trace_time,
    {_field("id")} AS unique_key,
    {_field("group")} AS `group`,
    {_field("topic")} AS topic,
    {_field("tags")} AS tags,
    {_KEYS} AS keys,
    {_field("success", "BOOLEAN")} AS success,
    {_field("cost", "BIGINT")} AS cost_ms,
    {_field("offset_id")} AS message_id,
    {_field("length", "INT")} AS body_bytes,
    {_field("message_type", "INT")} AS message_type,
    {_field("request")} AS request_id,
    {_field("retries", "INT")} AS reconsume_times,
    get(array('SUCCESS', 'TIME_OUT', 'EXCEPTION', 'RETURNNULL', 'FAILED'), {_field("return_type", "INT")}) AS return_type,
    {_field("transaction")} AS transaction_id,
    {_field("state")} AS transaction_state,
    {_field("from_check", "BOOLEAN")} AS from_transaction_check,
    {_field("region")} AS region,
    {_field("store_host")} AS store_host,
    coalesce({_field("client_host")}, born_host) AS client_host,
    physical_offset AS trace_offset
FROM (
    SELECT split(record, chr(1)) AS parts, born_host, physical_offset
    FROM {{messages}} AS message
    -- OUTER keeps an unreadable body visible, as one row without a trace_type.
    LATERAL VIEW OUTER explode(array_remove(split(body_text, chr(2)), '')) records AS record
    WHERE topic = '{TRACE_TOPIC}'
) AS traces
""",
)
