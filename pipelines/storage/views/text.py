"""Text encoding of binary columns."""

from pyspark.sql import Column
from pyspark.sql import functions as F


def base64_text(binary: Column) -> Column:
    """Encode as single-line base64. Spark's `base64` inserts a line break every 76 characters."""
    return F.translate(F.base64(binary), "\r\n", "")
