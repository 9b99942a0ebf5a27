"""Text encodings for binary columns and for the SQL of views."""

from pyspark.sql import Column
from pyspark.sql import functions as F


def literal_sql(text: str) -> str:
    """Return a string literal that needs no escapes, and survives a metastore's character set."""
    return f"CAST(X'{text.encode().hex()}' AS STRING)"


def base64_text(binary: Column) -> Column:
    """Encode as single-line base64. Spark's `base64` inserts a line break every 76 characters."""
    return F.translate(F.base64(binary), "\r\n", "")
