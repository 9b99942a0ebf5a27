"""Decode bodies with their topic's schema. The decoders are SQL text, so that catalog views can use them too.

DataFrames try a faster Java function on JSON bodies first, if their session can load it.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.storage.body_schemas.avro_bodies import decode_avro_sql
from commitlake.pipelines.storage.body_schemas.conversion import bind, described_sql, failure
from commitlake.pipelines.storage.body_schemas.framing import (
    REGISTRY_NAMES,
    headers_of,
    unexpected_header_sql,
    unknown_id_sql,
)
from commitlake.pipelines.storage.body_schemas.jars import enable_decoding
from commitlake.pipelines.storage.body_schemas.json_bodies import decode_json_sql
from commitlake.pipelines.storage.body_schemas.json_function import json_function_sql
from commitlake.pipelines.storage.body_schemas.json_text import session_settings
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE, column_names
from commitlake.pipelines.storage.body_schemas.options import BodyFormat
from commitlake.pipelines.storage.body_schemas.protobuf_bodies import decode_protobuf_sql
from commitlake.pipelines.storage.body_schemas.time_range import with_times_checked
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED
from commitlake.pipelines.storage.store.sql_text import quoted_name, text_literal
from commitlake.pipelines.storage.views.read import BROKER_NAME

_UNREADABLE = "the compressed body is corrupt or expands beyond maxUnpackedBytes"
_COMPRESSED_IN_CATALOG = "a registered view cannot decompress this body; use commitlake sql or the Python API"
_EMPTY = "the body is empty, which does not match the {} schema"
# The first group matches a literal or a name, which `text_literal` and `quoted_name` write without backslashes.
_NEEDLESS_SPACE = re.compile(r"('[^']*'|`[^`]*`)|(?<=[,)\]=]) | (?=!?=|->)|(?<=->) ")


def decode_sql(history: SchemaHistory, body: str, stored_ms: str = "store_timestamp") -> str:
    """Return SQL that decodes a body into a struct of `fields` and `error`.

    A value that does not fit is NULL, and `error` names its field. `fields` is NULL only if the body cannot be read at all.
    The session that analyzes the SQL needs `enable_decoding`.

    Args:
        body: SQL for the uncompressed bytes.
        stored_ms: SQL for the message's store time, which determines the schema version that was current.
    """
    latest = history[-1]
    if latest.options.framing is None:
        decoded = _decode_content_sql(
            history, "bytes", stored_ms, unexpected_header_sql(latest.format, "bytes")
        )
    else:
        decoded = _decode_framed_sql(history, latest.options.framing, "bytes", stored_ms)
    return described_sql(with_times_checked(bind("bytes", body, decoded), latest.fields))


def decode_payload_sql(
    spark: SparkSession, history: SchemaHistory, stored_ms: str = "store_timestamp"
) -> str:
    """Like `decode_sql` for the column `payload`, but faster, and valid only in this session."""
    general, fast = decode_sql(history, "payload", stored_ms), json_function_sql(spark, history, "payload")
    return general if fast is None else f"coalesce({fast}, {general})"


def decoded_by_java(messages: DataFrame, histories: Iterable[SchemaHistory]) -> set[str]:
    """Find, with one query, the topics of which the Java decoder accepts every `payload`.

    For a few messages, this and `java_decoder` cost less than planning the long SQL of `decode_sql`.
    """
    calls = {
        history[-1].topic: call
        for history in histories
        # `typed_rows` would apply those settings to a session that may be shared.
        if not session_settings(history[-1].options)
        and (call := json_function_sql(messages.sparkSession, history, "payload"))
    }
    if not calls:
        return set()
    cases = " ".join(f"WHEN {text_literal(topic)} THEN {call} IS NULL" for topic, call in calls.items())
    declined = messages.selectExpr(f"collect_set(IF(CASE topic {cases} END, topic, NULL))").collect()[0][0]
    return calls.keys() - declined


def java_decoder(spark: SparkSession, history: SchemaHistory) -> Column | None:
    """Return the `decoded` of `typed_rows` for messages that are `decoded_by_java`."""
    call = json_function_sql(spark, history, "payload")
    return None if call is None else F.expr(call)


def _decode_framed_sql(history: SchemaHistory, framing: str, body: str, stored_ms: str) -> str:
    header = headers_of(history[-1].format)[framing]
    lacks_header = (
        f"concat('the body does not start with a {REGISTRY_NAMES[framing]} schema registry header, but with the bytes ', "
        f"hex(substring({body}, 1, {header.size_bytes})))"
    )
    unknown_id = (
        "concat('the header names a schema that is not recorded; add it with --registry-id ', registry_id)"
    )
    content = bind(
        "content", header.content_sql(body), _decode_content_sql(history, "content", stored_ms, "NULL")
    )
    decoded = f"IF({unknown_id_sql(history, 'registry_id')}, {failure(unknown_id)}, {content})"
    has_header = header.matches_sql(body, header.valid)
    return f"IF({has_header}, {bind('registry_id', header.id_sql(body), decoded)}, {failure(lacks_header)})"


def _decode_content_sql(history: SchemaHistory, body: str, stored_ms: str, header_error: str) -> str:
    """Return SQL that decodes the variable `body`. If the schema has a framing, the variable `registry_id` must exist."""
    latest = history[-1]
    if latest.format == BodyFormat.json:
        return decode_json_sql(latest, body, header_error)
    decode = decode_avro_sql if latest.format == BodyFormat.avro else decode_protobuf_sql
    mismatch = (
        f"concat('the body does not match the {latest.format.title()} schema; it has ', length({body}), "
        f"' bytes and starts with ', hex(substring({body}, 1, 16)))"
    )
    error = f"coalesce({header_error}, IF(length({body}) = 0, '{_EMPTY.format(latest.format.title())}', {mismatch}))"
    return f"coalesce({decode(history, body, stored_ms, 'registry_id')}, {failure(error)})"


def typed_rows(
    messages: DataFrame, history: SchemaHistory, *, keep: Collection[str] = (), decoded: Column | None = None
) -> DataFrame:
    """Decode a topic's messages into one column per body field, plus the struct `message` and `body_error`.

    Args:
        messages: The view, plus each uncompressed body as `payload`.
        keep: Columns of `messages` to keep at the top level as well.
        decoded: Replaces the result of `decode_sql`, for bodies in another format.
    """
    spark, latest = messages.sparkSession, history[-1]
    enable_decoding(spark, latest)
    nested = [name for name in messages.columns if name != "payload"]
    return (
        messages.where(F.col("topic") == latest.topic)
        .withColumn("decoded", F.expr(decode_payload_sql(spark, history)) if decoded is None else decoded)
        .selectExpr(*_select_list(history, nested, "payload", _UNREADABLE, keep))
    )


def typed_view_sql(history: SchemaHistory, messages: str, columns: Sequence[str]) -> str:
    """Return the SELECT statement for a catalog view that decodes one topic's bodies into columns.

    `messages` is the catalog name of the messages view to read, and `columns` are that view's columns.
    """
    payload = f"IF(sys_flag & {COMPRESSED} = 0, body, NULL)"
    keep = [BROKER_NAME] if BROKER_NAME in columns else []
    nested = [name for name in columns if name not in keep]
    statement = (
        f"SELECT {', '.join(_select_list(history, nested, payload, _COMPRESSED_IN_CATALOG, keep))} "
        f"FROM (SELECT *, {decode_sql(history, payload)} AS decoded FROM {messages} "
        f"WHERE topic = {text_literal(history[-1].topic)}) AS of_topic"
    )
    return _NEEDLESS_SPACE.sub(r"\1", statement)  # metastores limit its length


def with_body_error(rows: DataFrame, histories: Mapping[str, SchemaHistory], now_ms: int) -> DataFrame:
    """Add `body_error`: why a new message's body does not match its topic's schema.

    It is NULL if the body matches or the topic has no schema. `rows` needs `topic`, and the uncompressed body as
    `payload`.
    """
    spark = rows.sparkSession
    for history in histories.values():
        enable_decoding(spark, history[-1])
    branches = " ".join(
        f"WHEN {text_literal(topic)} "
        f"THEN IF(payload IS NULL, '{_UNREADABLE}', {decode_payload_sql(spark, history, str(now_ms))}.error)"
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
