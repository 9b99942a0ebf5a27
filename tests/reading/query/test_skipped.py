"""The counts of messages that a group has passed without a call."""

import pytest
from pyspark.sql import Row

from commitlake.pipelines.reading.query.skipped import passed_over
from commitlake.pipelines.storage.encodings.offset_changes import Cursor

Change = Row("cause", "read_from", "read_to", "next_offset", "generation")
START, BACK = Change("start", 0, 0, 10, 0), Change("reset", 10, 20, 4, 0)


@pytest.mark.parametrize(
    ("history", "cursor", "min_offset", "expected"),
    [
        ([], Cursor(10), 0, {}),
        ([START], Cursor(10), 0, {"start": 10}),
        ([START], Cursor(10), 7, {"start": 3}),
        ([START], Cursor(15), 12, {}),
        ([START, Change("filter", 10, 15, 15, 0)], Cursor(20), 0, {"start": 10}),
        ([START, BACK], Cursor(8, 1), 0, {"start": 4}),
        ([START, BACK], Cursor(20, 0), 0, {"start": 10}),
        ([START, BACK, Change("reset", 4, 6, 25, 1)], Cursor(25, 2), 0, {"start": 4, "reset": 9}),
    ],
)
def test_offsets_count_as_passed_over_until_they_are_read(history, cursor, min_offset, expected):
    assert passed_over(history, cursor, min_offset) == expected
