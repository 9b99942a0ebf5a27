"""Change the case of ids and keywords. Spark's `upper` and `lower` take seconds to load Unicode's rules in a new JVM."""

from string import ascii_lowercase, ascii_uppercase

from pyspark.sql import Column
from pyspark.sql import functions as F


def ascii_upper(text: Column | str) -> Column:
    return F.translate(text, ascii_lowercase, ascii_uppercase)


def ascii_lower(text: Column | str) -> Column:
    return F.translate(text, ascii_uppercase, ascii_lowercase)


def upper_md5(text: Column) -> Column:
    """Return an MD5 hash in upper-case hex, which is the form of RocketMQ's unique keys."""
    return F.hex(F.unhex(F.md5(text)))
