"""Build accepted input rows. Columns that a test omits get the values of a plain message."""

from typing import Any

from pyspark.sql import SparkSession

from commitlake.pipelines.messaging.inputs.messages import MessageInput
from commitlake.pipelines.messaging.produce.accept import accepted
from commitlake.pipelines.messaging.produce.violations import AcceptRules
from commitlake.pipelines.storage.rocketmq.settings import Settings
from tests.harness import START_MS

PLAIN = {"topic": "T", "body": "b"}
# Columns of an input that are not text.
TYPES = {
    "queue_id": "int", "flag": "int", "sys_flag": "int", "delay_level": "int", "born_timestamp": "long",
    "delay_ms": "long", "deliver_at_ms": "long", "transaction": "boolean", "keys": "array<string>",
    "properties": "map<string,string>", "deliver_through": "array<int>",
}  # fmt: skip


def accepted_rows(
    spark: SparkSession,
    *given: dict[str, Any],
    now_ms: int = START_MS,
    settings: dict[str, str] | None = None,
    types: dict[str, str] | None = None,
    **rules: Any,
) -> list[Any]:
    """The rows as messages that a put stores, of an input with the columns that some row has."""
    rows = [PLAIN | row for row in given]
    names = sorted({name for row in rows for name in row})
    known = TYPES | (types or {})
    schema = ", ".join(f"{name} {known.get(name, 'string')}" for name in names)
    frame = spark.createDataFrame([tuple(row.get(name) for name in names) for row in rows], schema)
    source = MessageInput("", "parquet", (), frozenset(names), {})
    return accepted(frame, source, AcceptRules(Settings.of(settings or {}), now_ms, **rules)).collect()
