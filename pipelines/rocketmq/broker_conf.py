"""Parse broker.conf, a broker's settings file."""

from pyspark.sql import SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.spark_internals.java_properties import java_properties


def read_broker_conf(spark: SparkSession, text: str, file: str) -> dict[str, str]:
    """Parse a broker.conf with Java's Properties, as a broker does.

    Drops haMasterAddress, which is a network address for a broker but a store URI here.

    Args:
        file: The file name, for error messages.

    Raises:
        BadInput: If Java rejects the text.
    """
    try:
        named = java_properties(spark, text.removeprefix("\ufeff"))
    except ValueError as failure:
        raise BadInput(
            f"{file} is not a broker.conf that Java can read: {failure}", code="INVALID_BROKER_CONF"
        ) from None
    return {name: value for name, value in named.items() if name not in ("", "haMasterAddress")}
