"""The `archived_messages` view."""

from commitlake.pipelines.storage.rocketmq.upstream import IS_ARCHIVED_SQL, upstream_struct_sql
from commitlake.pipelines.storage.views.view import View

ARCHIVED_MESSAGES = View(
    "archived_messages",
    "The messages that `archive` copied from a RocketMQ cluster, with their broker, queue, offset, store time and id "
    "there in `upstream`.",
    f"""
SELECT *, {upstream_struct_sql()} AS upstream
FROM {{messages}} AS archived
WHERE {IS_ARCHIVED_SQL}
""",
)
