"""The versioned schemas of message bodies."""

from commitlake.schemas.table import Table, columns

BODY_SCHEMAS = Table(
    "body_schemas",
    "One row per version of the schema of a topic's message bodies.",
    columns(
        ("topic", "string", "name of the topic"),
        ("version", "int", "version of the schema, from 1"),
        ("format", "string", "json, avro or protobuf"),
        ("schema", "string", "the schema's text; for protobuf, a FileDescriptorSet in base64"),
        ("from_timestamp", "long", "when this version was recorded, epoch milliseconds"),
        ("message_name", "string", "full name of the Protobuf message type; otherwise null"),
        (
            "spark_schema",
            "string",
            "the body's fields as a Spark StructType in JSON; the first field's metadata has the options",
        ),
        ("view_name", "string", "name of the topic's typed view in SQL"),
    ),
    key=("topic", "version"),
    optional=True,
)
