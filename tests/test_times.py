"""Times and durations as users type them."""

from datetime import UTC, datetime

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.times import format_time, parse_time

pytestmark = pytest.mark.quick

NOW_MS = 1_800_000_000_000  # 2027-01-15T08:00:00Z


@pytest.mark.parametrize("zone", ["Asia/Shanghai", "+08:00"])
@pytest.mark.parametrize(
    ("value", "offset_ms"),
    [
        (NOW_MS, 0),
        ("1800000000001", 1),
        ("0", -NOW_MS),
        ("-1", -1 - NOW_MS),
        (2026, 2026 - NOW_MS),
        ("now", 0),
        ("-10m", -600_000),
        ("now+1h30m", 5_400_000),
        ("1.5 hours ago", -5_400_000),
        ("2027-01-15", -28_800_000),
        ("2027-01-15 08:00:00.250", 250),
        ("2027-01-15 08:00:00 UTC", 0),
        ("2027-01-15T09:00:00+01:00", 0),
        ("2027-01-15#16:00:00:007", 7),
        (datetime(2027, 1, 15, 8, tzinfo=UTC), 0),
    ],
)
def test_accepted_times(value, offset_ms, zone):
    assert parse_time(value, name="--begin", now_ms=NOW_MS, zone=zone) == NOW_MS + offset_ms


@pytest.mark.parametrize(
    ("value", "code"),
    [
        (1_800_000_000, "TIME_IN_SECONDS"),
        ("01/02/2027", "INVALID_TIME"),
        ("20260303", "INVALID_TIME"),
        ("20260303072058", "INVALID_TIME"),
        ("2026", "INVALID_TIME"),
        ("-2", "INVALID_TIME"),
        ("+30", "INVALID_TIME"),
        ("10m", "INVALID_TIME"),
        ("-1M", "INVALID_DURATION"),
        ("-1h30", "INVALID_DURATION"),
    ],
)
def test_ambiguous_times_are_rejected(value, code):
    with pytest.raises(BadInput) as rejected:
        parse_time(value, name="--begin", now_ms=NOW_MS)
    assert rejected.value.code == code


@pytest.mark.parametrize("time_ms", [0, -1, 1_800_000_000, NOW_MS + 123, 2**63 - 1])
def test_printed_time_round_trips(time_ms):
    assert parse_time(format_time(time_ms), name="--begin", now_ms=0, zone="Asia/Shanghai") == time_ms
