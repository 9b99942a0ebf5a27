"""Java's String.hashCode as a Spark expression.

Spark's Hive bucket hash uses the same formula, h = 31 * h + unit, but over bytes. That is equivalent for ASCII strings;
other strings call Java's own method. Both run in generated code, unlike a SQL lambda or a Python UDF.
"""

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import hive_hash, is_ascii, string_hash


def java_hash(text: Column) -> Column:
    """Return String.hashCode of `text` as an int column, preserving nulls (docs/rocketmq/store.md, conventions)."""
    return F.when(is_ascii(text), hive_hash(text)).otherwise(string_hash(text))


def java_hash_of(text: str) -> int:
    """Return String.hashCode: a signed 32-bit hash of the UTF-16 code units (docs/rocketmq/store.md, conventions).

    >>> java_hash_of("Aa"), java_hash_of("BB"), java_hash_of("polygenelubricants")
    (2112, 2112, -2147483648)
    """
    units = text.encode("utf-16-be", "surrogatepass")
    code = 0
    for high, low in zip(units[::2], units[1::2], strict=True):
        code = (31 * code + (high << 8 | low)) % 2**32
    return (code + 2**31) % 2**32 - 2**31
