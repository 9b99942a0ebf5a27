"""The `archived_messages` view."""

from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.rocketmq.upstream import IS_ARCHIVED_SQL, upstream_sql
from commitlake.pipelines.storage.views.view import View

ARCHIVED_MESSAGES = View(
    "archived_messages",
    "The messages that `archive` copied from a RocketMQ cluster, with their broker, queue, offset, store time and id "
    "there in `upstream`.",
    f"""
SELECT
    *,
    named_struct(
        'broker_name', {upstream_sql("broker_name")},
        'queue_id', {upstream_sql("queue_id")},
        'queue_offset', {upstream_sql("queue_offset")},
        'store_time', {timestamp_sql(upstream_sql("store_timestamp"))},
        'message_id', {upstream_sql("message_id")}) AS upstream
FROM {{messages}} AS archived
WHERE {IS_ARCHIVED_SQL}
""",
)
