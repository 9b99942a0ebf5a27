"""Keep dates and timestamps within the years that Python can represent. One value outside them would fail `collect`."""

from pyspark.sql import types as t

from commitlake.pipelines.storage.body_schemas.conversion import (
    Check,
    Scalar,
    Slot,
    bind,
    convert_sql,
    scalar_types,
)

OUT_OF_RANGE = "is outside the years 1 to 9999; check its unit, such as seconds or milliseconds"
# 0001-01-01T00:00:00Z, which Go and .NET write for a time that is not set.
_UNSET_US = -62135596800 * 10**6
# PySpark converts to local time, and Python then looks one more day back, so the first two days of year 1 fail too.
_FIRST_US, _END_US = _UNSET_US + 2 * 86400 * 10**6, 253402300800 * 10**6
_TIME_TYPES = (t.TimestampType, t.TimestampNTZType, t.DateType)


def with_times_checked(outcome: str, fields: t.StructType) -> str:
    """Wrap a decoder's SQL so that a time out of range does not fit, and the unset time of Go and .NET is NULL."""
    if not any(isinstance(each, _TIME_TYPES) for each in scalar_types(fields)):
        return outcome
    checked = convert_sql("o.fields", fields, fields, _check_time, earlier="o.problems", keeps_types=True)
    return bind("o", outcome, f"IF(o.error IS NULL, {checked}, o)")


def _check_time(slot: Slot) -> Scalar:
    if isinstance(slot.target, t.TimestampType):
        micros = f"unix_micros({slot.raw})"
        sql = f"IF({micros} < {_FIRST_US} OR {micros} >= {_END_US}, NULL, {slot.raw})"
        found = f"concat(unix_seconds({slot.raw}), ' epoch seconds')"
        fails = f"{slot.value} IS NULL AND {micros} != {_UNSET_US}"
        return Scalar(sql, [Check(fails, OUT_OF_RANGE, found, is_null=True)])
    if isinstance(slot.target, _TIME_TYPES):
        year = f"year({slot.raw})"
        sql = f"IF({year} < 1 OR {year} > 9999, NULL, {slot.raw})"
        return Scalar(sql, [Check(slot.is_rejected, OUT_OF_RANGE, f"concat('year ', {year})", is_null=True)])
    return Scalar(slot.raw)
