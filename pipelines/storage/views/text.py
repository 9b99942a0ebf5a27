"""Text encodings for binary columns and for the SQL of views."""

import re

from pyspark.sql import Column
from pyspark.sql import functions as F

# Blanks next to punctuation, outside string literals.
_SPARE_BLANKS = re.compile(r"('[^']*')|(?<=[(),=<>]) | (?=[()=<>])")


def compact_sql(text: str) -> str:
    """Shorten SQL without comments, because an embedded Hive metastore stores at most 32,700 characters per view.

    >>> compact_sql("IF(a = ', b',  c, d)")
    "IF(a=', b',c,d)"
    """
    return _SPARE_BLANKS.sub(r"\1", " ".join(text.split()))


def literal_sql(text: str) -> str:
    """Return a string literal that needs no escapes, and survives a metastore's character set."""
    return f"CAST(X'{text.encode().hex()}' AS STRING)"


def base64_text(binary: Column) -> Column:
    """Encode as single-line base64. Spark's `base64` inserts a line break every 76 characters."""
    return F.translate(F.base64(binary), "\r\n", "")
