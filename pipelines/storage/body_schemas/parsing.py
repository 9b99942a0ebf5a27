"""Validate a user's schema and derive the Spark fields that it decodes to."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.jvm import java_causes
from commitlake.pipelines.errors import BadInput, StoreError, with_period
from commitlake.pipelines.storage.body_schemas.avro_bodies import from_avro_sql
from commitlake.pipelines.storage.body_schemas.avro_schemas import normalize_avro_schema
from commitlake.pipelines.storage.body_schemas.conversion import scalar_types
from commitlake.pipelines.storage.body_schemas.decoding import decode_sql
from commitlake.pipelines.storage.body_schemas.jars import enable_decoding, enable_format
from commitlake.pipelines.storage.body_schemas.json_bodies import options_in_ddl, parse_json_schema
from commitlake.pipelines.storage.body_schemas.names import default_view_name
from commitlake.pipelines.storage.body_schemas.options import BodyFormat, BodyOptions
from commitlake.pipelines.storage.body_schemas.protobuf_bodies import from_protobuf_sql
from commitlake.pipelines.storage.body_schemas.protobuf_schemas import normalize_descriptors, with_fixed_types
from commitlake.pipelines.storage.body_schemas.versions import InvalidSchemaError, SchemaVersion
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.views.read_only_sql import as_bad_input

_EMPTY_BODY = "X''"
# A sentence that recommends one of Spark's reader options or settings, which `body-schema` does not offer.
_SPARK_ADVICE = re.compile(r"(?<=[.!] )(?:[^.]|\.\S)*(?:\boption\b|spark\.sql\.)(?:[^.]|\.\S)*(?:\.\s*|$)")


def parse_schema(
    context: JobContext,
    topic: str,
    format: str,
    content: bytes,
    message: str | None,
    options: Mapping[str, Any] | None = None,
    previous: SchemaVersion | None = None,
) -> SchemaVersion:
    """Parse and validate a schema file's content. The result has version 1; the caller assigns the actual number.

    Args:
        options: The options that the user gave. They override those in the schema's text.
        previous: The topic's latest version, which supplies the remaining options except the registry id.

    Raises:
        InvalidSchemaError: If the schema is malformed or Spark cannot decode bodies with it.
        BadInput: If an option is invalid.
    """
    spark = context.spark
    inherited = previous.options if previous and previous.format == format else BodyOptions()
    in_text = options_in_ddl(_as_text(content)) if format == BodyFormat.json else {}
    given = {**in_text, **(options or {})}
    chosen = replace(inherited, registry_id=None).updated(given, format)
    enable_format(spark, format)
    with _schema_errors(format):
        if format == BodyFormat.protobuf:
            text, message = normalize_descriptors(content, message)
            signed = _type_of(spark, from_protobuf_sql(text, message, _EMPTY_BODY))
            fields = with_fixed_types(signed, text, message, t.LongType(), t.DecimalType(20, 0))
        elif format == BodyFormat.avro:
            text = normalize_avro_schema(_as_text(content))
            fields = _type_of(spark, from_avro_sql(text, _EMPTY_BODY))
        else:
            text = _as_text(content)
            fields, is_json_schema = parse_json_schema(text)
            if is_json_schema:
                context.info(
                    "only types and `required` are checked, not constraints such as `enum` or `minimum`"
                )
        if not isinstance(fields, t.StructType) or not fields.names:
            raise InvalidSchemaError(
                "The schema has no fields; expected a record or object, such as `id BIGINT, amount DOUBLE`."
            )
        _expect_usable_names(fields)
        if format == BodyFormat.json and "time_zone" not in given and _needs_first_zone(fields, previous):
            chosen = replace(chosen, time_zone=None)
        version = SchemaVersion(
            topic, 1, str(format), text, context.now_ms, message, fields.json(), default_view_name(topic)
        ).with_options(chosen)
        enable_decoding(spark, version)
        _expect_known_zone(spark, chosen.time_zone)
        # Spark rejects some types only when it first decodes a body.
        spark.sql(f"SELECT {decode_sql([version], _EMPTY_BODY)}.error").collect()
    return version


def is_usable_name(name: str) -> bool:
    """Return whether Spark SQL can refer to a field of this name. It substitutes ${...} even inside quotes."""
    return bool(name) and "${" not in name


def _needs_first_zone(fields: t.StructType, previous: SchemaVersion | None) -> bool:
    """Return whether these are the topic's first fields with a TIMESTAMP, and it has no zone to pass on to them."""
    if previous is not None and previous.format == BodyFormat.json:
        has_zone = previous.options.time_zone != "UTC" or t.TimestampType() in scalar_types(previous.fields)
        if has_zone:
            return False
    return t.TimestampType() in scalar_types(fields)


def _expect_known_zone(spark: SparkSession, zone: str | None) -> None:
    """Reject a zone that Python knows and the JVM does not."""
    if zone in ("UTC", None):
        return
    if spark.sql(f"SELECT try_cast('2026-01-01 00:00:00 {zone}' AS TIMESTAMP_LTZ) IS NULL").collect()[0][0]:
        raise BadInput(
            f"Spark does not know --time-zone {zone!r}; use a region such as Asia/Shanghai, or an offset such as +08:00.",
            code="INVALID_OPTION",
        )


def _as_text(content: bytes) -> str:
    try:
        return content.decode("utf-8-sig").strip()
    except UnicodeDecodeError as failure:
        raise InvalidSchemaError(
            "The schema is not UTF-8 text. For a Protobuf descriptor set, pass --format protobuf."
        ) from failure


def _type_of(spark: SparkSession, expression: str) -> t.DataType:
    return spark.sql(f"SELECT {expression} AS decoded").schema.toNullable()[0].dataType


def _expect_usable_names(data_type: t.DataType) -> None:
    """Reject field names that Spark SQL cannot refer to, at any depth."""
    if isinstance(data_type, t.ArrayType):
        _expect_usable_names(data_type.elementType)
    elif isinstance(data_type, t.MapType):
        _expect_usable_names(data_type.valueType)
    elif isinstance(data_type, t.StructType):
        lowercase = [name.lower() for name in data_type.names]
        for field in data_type:
            if not is_usable_name(field.name) or lowercase.count(field.name.lower()) > 1:
                raise InvalidSchemaError(
                    f"The field {field.name!r} cannot be a column: names must be non-empty, differ in more than case "
                    "and not contain '${'. Rename the field or leave it out."
                )
            _expect_usable_names(field.dataType)


@contextmanager
def _schema_errors(format: str) -> Iterator[None]:
    """Convert the exceptions with which Spark, Avro and Protobuf reject a schema into InvalidSchemaError."""
    try:
        yield
    except StoreError:
        raise
    except PySparkException as failure:
        raise _unusable(format, str(as_bad_input(failure))) from failure
    except Exception as failure:
        if not (causes := list(java_causes(failure))):
            raise
        reason = str(causes[-1].getMessage()).strip().partition("\n")[0]
        raise _unusable(format, reason) from failure


def _unusable(format: str, reason: str) -> InvalidSchemaError:
    if "spark.sql.analyzer.maxIterations" in reason or "FAILED_TO_PARSE_TOO_COMPLEX" in reason:
        reason = "its arrays and maps are nested too deeply. Declare an inner one as STRING (JSON) or bytes (Protobuf)."
    return InvalidSchemaError(
        f"Spark cannot use this {format} schema: {with_period(_SPARK_ADVICE.sub('', reason).strip())}"
    )
