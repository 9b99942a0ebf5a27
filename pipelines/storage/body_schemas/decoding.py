"""Decode bodies with their topic's schema. The decoders are SQL text, so that catalog views can use them too."""

from collections.abc import Collection, Mapping, Sequence

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.avro_bodies import avro_fields_sql
from commitlake.pipelines.storage.body_schemas.jars import enable_format
from commitlake.pipelines.storage.body_schemas.json_bodies import decode_json_sql
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE, column_names
from commitlake.pipelines.storage.body_schemas.nested_values import Predicates, any_value_sql
from commitlake.pipelines.storage.body_schemas.protobuf_bodies import protobuf_fields_sql
from commitlake.pipelines.storage.body_schemas.versions import BodyFormat, SchemaHistory
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal
from commitlake.pipelines.storage.views.read import BROKER_NAME

_UNREADABLE = "the compressed body is corrupt or expands beyond maxUnpackedBytes"
_COMPRESSED_IN_CATALOG = "a registered view cannot decompress this body; use commitlake sql or the Python API"
# Spark accepts years outside 1 to 9999, but a single one fails `collect` and `toPandas`.
_IS_TIME_OUT_OF_RANGE: Predicates = {
    t.TimestampType: "unix_seconds({}) NOT BETWEEN -62135596800 AND 253402300799",
    t.TimestampNTZType: "year({}) NOT BETWEEN 1 AND 9999",
    t.DateType: "year({}) NOT BETWEEN 1 AND 9999",
}
_TIME_OUT_OF_RANGE = (
    "a date or timestamp is outside the years 1 to 9999; check its unit, such as seconds or milliseconds"
)


def decode_sql(history: SchemaHistory, body: str, stored_ms: str = "store_timestamp") -> str:
    """Return SQL that decodes a body into a struct of `fields` and `error`, exactly one of which is NULL.

    Args:
        body: SQL for the uncompressed bytes.
        stored_ms: SQL for the message's store time, which determines the schema version that was current.
    """
    decoded = _decode_format_sql(history, body, stored_ms)
    if is_out_of_range := any_value_sql(history[-1].fields, "unchecked.fields", _IS_TIME_OUT_OF_RANGE):
        rejected = f"named_struct('fields', NULL, 'error', '{_TIME_OUT_OF_RANGE}')"
        return f"transform(array({decoded}), unchecked -> IF({is_out_of_range}, {rejected}, unchecked))[0]"
    return decoded


def _decode_format_sql(history: SchemaHistory, body: str, stored_ms: str) -> str:
    latest = history[-1]
    if latest.format == BodyFormat.json:
        return decode_json_sql(latest.fields, body)
    fields_sql = avro_fields_sql if latest.format == BodyFormat.avro else protobuf_fields_sql
    error = (
        f"IF(parsed IS NULL, 'the body does not match the {BodyFormat(latest.format).title()} schema', NULL)"
    )
    parsed = fields_sql(history, body, stored_ms)
    return f"transform(array({parsed}), parsed -> named_struct('fields', parsed, 'error', {error}))[0]"


def typed_rows(messages: DataFrame, history: SchemaHistory, *, keep: Collection[str] = ()) -> DataFrame:
    """Decode a topic's messages into one column per body field, plus the struct `message` and `body_error`.

    Args:
        messages: The view, plus each uncompressed body as `payload`.
        keep: Columns of `messages` to keep at the top level as well.
    """
    spark, latest = messages.sparkSession, history[-1]
    enable_format(spark, latest.format)
    nested = [name for name in messages.columns if name != "payload"]
    return (
        messages.where(F.col("topic") == latest.topic)
        .withColumn("decoded", F.expr(decode_sql(history, "payload")))
        .selectExpr(*_select_list(history, nested, "payload", _UNREADABLE, keep))
    )


def typed_view_sql(history: SchemaHistory, messages: str, columns: Sequence[str]) -> str:
    """Return the SELECT statement for a catalog view that decodes one topic's bodies into columns.

    `messages` is the catalog name of the messages view to read, and `columns` are that view's columns.
    """
    payload = f"IF(sys_flag & {COMPRESSED} = 0, body, NULL)"
    keep = [BROKER_NAME] if BROKER_NAME in columns else []
    nested = [name for name in columns if name not in keep]
    return (
        f"SELECT {', '.join(_select_list(history, nested, payload, _COMPRESSED_IN_CATALOG, keep))} "
        f"FROM (SELECT *, {decode_sql(history, payload)} AS decoded FROM {messages} "
        f"WHERE topic = {text_literal(history[-1].topic)}) AS of_topic"
    )


def with_body_error(rows: DataFrame, histories: Mapping[str, SchemaHistory], now_ms: int) -> DataFrame:
    """Add `body_error`: why a new message's body does not match its topic's schema.

    It is NULL if the body matches or the topic has no schema. `rows` needs `topic`, and the uncompressed body as
    `payload`.
    """
    for format in {history[-1].format for history in histories.values()}:
        enable_format(rows.sparkSession, format)
    branches = " ".join(
        f"WHEN {text_literal(topic)} "
        f"THEN IF(payload IS NULL, '{_UNREADABLE}', {decode_sql(history, 'payload', str(now_ms))}.error)"
        for topic, history in histories.items()
    )
    return rows.withColumn(BODY_ERROR, F.expr(f"CASE topic {branches} END"))


def _select_list(
    history: SchemaHistory, nested: Sequence[str], payload: str, if_unreadable: str, keep: Collection[str]
) -> list[str]:
    """Build the SELECT expressions of a topic's typed view: the body's fields, `message`, `body_error` and `keep`.

    `message` is a struct of the columns `nested`. If the SQL expression `payload` is NULL, `body_error` is the text
    `if_unreadable`.
    """
    names = column_names(history[-1].fields.names, keep)
    return [
        *(f"decoded.fields.{quoted_name(field)} AS {quoted_name(name)}" for field, name in names.items()),
        f"struct({', '.join(nested)}) AS {MESSAGE}",
        f"IF({payload} IS NULL, '{if_unreadable}', decoded.error) AS {BODY_ERROR}",
        *keep,
    ]
