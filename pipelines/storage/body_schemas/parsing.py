"""Validate a user's schema and derive the Spark fields that it decodes to."""

from collections.abc import Iterator
from contextlib import contextmanager

from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql import types as t

from commitlake.pipelines.engine.spark_internals.jvm import java_causes
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.body_schemas.avro_bodies import from_avro_sql, normalize_avro_schema
from commitlake.pipelines.storage.body_schemas.decoding import decode_sql
from commitlake.pipelines.storage.body_schemas.jars import enable_format
from commitlake.pipelines.storage.body_schemas.json_bodies import parse_json_schema
from commitlake.pipelines.storage.body_schemas.names import default_view_name
from commitlake.pipelines.storage.body_schemas.protobuf_bodies import from_protobuf_sql, normalize_descriptors
from commitlake.pipelines.storage.body_schemas.versions import BodyFormat, InvalidSchemaError, SchemaVersion
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.views.read_only_sql import as_bad_input

_EMPTY_BODY = "X''"


def parse_schema(
    context: JobContext, topic: str, format: str, content: bytes, message: str | None
) -> SchemaVersion:
    """Parse and validate a schema file's content. The result has version 1; the caller assigns the actual number.

    Raises:
        InvalidSchemaError: If the schema is malformed or Spark cannot decode bodies with it.
    """
    spark = context.spark
    enable_format(spark, format)
    with _schema_errors(format):
        if format == BodyFormat.protobuf:
            text, message = normalize_descriptors(content, message)
            fields = _type_of(spark, from_protobuf_sql(text, message, _EMPTY_BODY))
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
        version = SchemaVersion(
            topic, 1, str(format), text, context.now_ms, message, fields.json(), default_view_name(topic)
        )
        # Spark rejects some types only when it first decodes a body.
        spark.sql(f"SELECT {decode_sql([version], _EMPTY_BODY)}.error").collect()
    return version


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
            # Spark substitutes ${...} even inside quoted names.
            if not field.name or "${" in field.name or lowercase.count(field.name.lower()) > 1:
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
        raise InvalidSchemaError(
            f"Spark cannot use this {format} schema: {as_bad_input(failure)}"
        ) from failure
    except Exception as failure:
        if not (causes := list(java_causes(failure))):
            raise
        reason = str(causes[-1].getMessage()).strip().partition("\n")[0]
        raise InvalidSchemaError(f"Spark cannot use this {format} schema: {reason}") from failure
