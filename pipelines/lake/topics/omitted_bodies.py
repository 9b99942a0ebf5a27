"""Leave a body out of its row if the columns hold all its values, and write those values as JSON again."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.lake.targets.columns import RESERVED, with_original_names
from commitlake.pipelines.lake.targets.remainders import JSON_OPTIONS
from commitlake.pipelines.storage.body_schemas.json_function import fits_exactly_sql
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE, column_names
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion
from commitlake.pipelines.storage.store.sql_text import quoted_name

# The columns of the view `messages` that have the body. Otherwise `body` is never NULL.
BODY_COLUMNS = ("body", "body_text")
_FITS = "_commitlake_fits"


def without_held_bodies(messages: DataFrame, schema: SchemaVersion) -> DataFrame:
    """Set BODY_COLUMNS to NULL in the messages whose `payload` the schema's fields hold completely."""
    if (fits := fits_exactly_sql(messages.sparkSession, schema, "payload")) is None:
        return messages
    emptied = {name: F.when(~F.col(_FITS), F.col(name)) for name in BODY_COLUMNS}
    return messages.withColumn(_FITS, F.expr(fits)).withColumns(emptied).drop(_FITS)


def messages_from_columns(rows: DataFrame, fields: StructType) -> DataFrame:
    """Return a target's messages with their columns as the body, in the JSON of a remainder, and also as `payload`.

    Args:
        fields: The fields of the topic's schema, some of which the typed view renames.
    """
    columns = StructType([each for each in rows.schema if each.name not in (MESSAGE, BODY_ERROR, *RESERVED)])
    in_view = with_original_names(columns)
    assert isinstance(in_view, StructType)
    names = {column: name for name, column in column_names(fields.names).items()}
    values = (
        F.col(quoted_name(column.name)).cast(field.dataType).alias(names.get(field.name, field.name))
        for column, field in zip(columns, in_view, strict=True)
    )
    text = F.to_json(F.struct(*values), JSON_OPTIONS)
    message = F.col(MESSAGE).withField("body_text", text).withField("body", text.cast("binary"))
    return rows.select(message.alias(MESSAGE)).select(f"{MESSAGE}.*").withColumn("payload", F.col("body"))
