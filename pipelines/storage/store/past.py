"""Parse the `as_of` time of a time-travel read."""

from datetime import datetime

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.times import FIRST_MS, LAST_MS
from commitlake.pipelines.times import parse_time, system_time_ms

# A string of digits is in epoch milliseconds if it is longer than a year and fits a long.
MILLISECONDS_DIGITS = range(5, 20)

# Neither depends on the session time zone: appending Z fails only if the text already has a zone.
_TIMESTAMP_MS = (
    "unix_millis(coalesce(try_cast(text || 'Z' AS TIMESTAMP_LTZ), try_cast(text AS TIMESTAMP_LTZ)))"
)
_DATE_MS = "unix_date(try_cast(text AS DATE)) * 86400000L"


def epoch_ms(spark: SparkSession, option: str, value: str | int | datetime) -> int:
    """Convert a time to epoch milliseconds. Accepts the formats of `parse_time` and Spark's timestamp literals.

    Raises:
        BadInput: If the value is not a time, or is a number outside the years 1970 to 9999.
    """
    text, now_ms = str(value).strip(), system_time_ms()
    if isinstance(value, int) or (text.isascii() and text.isdigit() and len(text) in MILLISECONDS_DIGITS):
        parsed = parse_time(value, name=option, now_ms=now_ms)
        if not FIRST_MS <= parsed <= LAST_MS:
            raise BadInput(
                f"{option} is {text}; expected epoch milliseconds of the years 1970 to 9999.",
                code="INVALID_TIME",
            )
        return parsed
    if not text.isdigit():
        try:
            return parse_time(value, name=option, now_ms=now_ms)
        except BadInput:
            pass  # Spark also accepts partial dates and named zones
    expression = _TIMESTAMP_MS if ":" in text else _DATE_MS
    literal = spark.range(1).select(F.lit(text if text.isascii() else "").alias("text"))
    found = literal.selectExpr(expression).collect()[0][0]
    if found is None:
        raise BadInput(
            f"{option} is {value!r}; expected a timestamp like 2026-11-21T07:20:58 or epoch milliseconds.",
            code="INVALID_TIME",
        )
    return int(found)
