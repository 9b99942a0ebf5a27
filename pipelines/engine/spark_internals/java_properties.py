"""Parse .properties text with `java.util.Properties`, as a broker does for broker.conf."""

from pyspark.errors import IllegalArgumentException
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import jvm


def java_properties(spark: SparkSession, text: str) -> dict[str, str]:
    """Return the properties in a text. If a name is repeated, the last value wins.

    Raises:
        ValueError: If an escape sequence is malformed, such as `\\u12`.
    """
    java = jvm(spark).java
    properties = java.util.Properties()
    try:
        properties.load(java.io.StringReader(text))
    except IllegalArgumentException as failure:
        raise ValueError(str(failure).strip().partition("\n")[0]) from None
    return {str(name): str(properties[name]) for name in sorted(properties)}
