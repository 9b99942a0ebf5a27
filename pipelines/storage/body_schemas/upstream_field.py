"""The optional field `message.upstream` of typed views. It exists only on request, so that `message` keeps its type."""

import re

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.body_schemas.names import MESSAGE
from commitlake.pipelines.storage.rocketmq.upstream import ARCHIVE_WORD, upstream_struct_sql

# Strings and comments are matched too, so that a mention within them is passed over.
_MENTION = re.compile(
    rf"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|--[^\n]*|/\*.*?\*/|(\b{MESSAGE}`?\s*\.\s*`?upstream\b)""",
    re.IGNORECASE | re.DOTALL,
)


def names_upstream(sql: str) -> bool:
    """Return whether SQL text refers to `message.upstream`.

    >>> names_upstream("id, Message.`upstream`.store_time"), names_upstream("upstream, 'message.upstream'")
    (True, False)
    """
    return any(_MENTION.findall(sql))


def with_upstream(rows: DataFrame) -> DataFrame:
    """Add `upstream`, as in the view `archived_messages`, to a typed view's `message`. It is NULL unless archived."""
    append_id = f"{MESSAGE}.append_id"
    upstream = F.when(F.col(append_id).startswith(f"{ARCHIVE_WORD} "), F.expr(upstream_struct_sql(append_id)))
    return rows.withColumn(MESSAGE, F.col(MESSAGE).withField("upstream", upstream))
