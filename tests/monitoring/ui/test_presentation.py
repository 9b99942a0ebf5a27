"""Search parameters, timelines and bodies, without Spark."""

import zlib

import pytest
from pyspark.sql import Row

from commitlake import BadInput
from commitlake.pipelines.monitoring.ui.details import MAX_TEXT_CHARS, display_body
from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.monitoring.ui.timeline import timeline
from tests.harness import DISCARDED, HALF, OP, SCHEDULE, START_MS

pytestmark = pytest.mark.quick


def test_blank_fields_are_ignored_and_times_resolved():
    form = {"key": " k ", "id": "", "topic": " ", "begin": "-1m", "end": "2023-11-14 22:13:20", "before": "0"}
    assert SearchRequest.parse(form, START_MS, "UTC") == SearchRequest(
        key="k", begin=START_MS - 60_000, end=START_MS, before=0
    )


@pytest.mark.parametrize(
    ("form", "code"),
    [
        ({"key": "", "begin": "-1h"}, "MISSING_OPTION"),
        ({"key": "k", "id": "i"}, "CONFLICTING_OPTIONS"),
        ({"topic": "T", "tag": "a"}, "INVALID_OPTION"),
        ({"topic": "T", "before": "9" * 19}, "INVALID_OPTION"),
        ({"topic": "T", "begin": "lunch"}, "INVALID_TIME"),
        ({"topic": "T", "end": "9" * 30}, "INVALID_TIME"),
        ({"topic": "T", "begin": "now", "end": "-1h"}, "INVALID_TIME"),
    ],
)
def test_invalid_search_is_rejected(form, code):
    with pytest.raises(BadInput) as rejected:
        SearchRequest.parse(form, START_MS, "UTC")
    assert rejected.value.code == code


@pytest.mark.parametrize(
    ("records", "titles"),
    [
        ([{}, {}], ["Stored", "Stored"]),
        ([{"topic": SCHEDULE}, {}], ["Scheduled", "Delivered"]),
        ([{"topic": HALF}, {"sys_flag": 8}], ["Transaction open", "Committed"]),
        ([{"purpose": "commit"}, {"topic": OP, "purpose": "commit"}], ["Committed"]),
        ([{"topic": HALF}, {"topic": OP, "purpose": "rollback"}], ["Transaction open", "Rolled back"]),
        (
            [{"topic": HALF}, {"topic": HALF}, {"topic": DISCARDED}],
            ["Transaction open", "Transaction checked", "Discarded"],
        ),
    ],
)
def test_records_become_events(records, titles):
    plain = {"topic": "T", "store_timestamp": START_MS, "sys_flag": 0} | dict.fromkeys(
        ("purpose", "due_ms", "real_topic")
    )
    rows = [Row(physical_offset=offset, **plain | record) for offset, record in enumerate(records)]
    assert [event.title for event in timeline(rows[::-1], [])] == titles


@pytest.mark.parametrize(
    ("body", "sys_flag", "text"),
    [
        (b"", 0, ""),
        ("订单".encode(), 0, "订单"),
        (b"\xff\x01", 0, "ff 01"),
        (b"a\0", 0, "61 00"),
        (zlib.compress(b"text"), 1, "text"),
        (b"bad", 1, "62 61 64"),
    ],
)
def test_body_is_text_or_hex(body, sys_flag, text):
    assert display_body(body, sys_flag, 100).text == text


def test_caption_reports_a_shortened_body():
    shown = display_body(b"x" * (MAX_TEXT_CHARS + 1), 0, 100)
    assert len(shown.text) == MAX_TEXT_CHARS
    assert f"{MAX_TEXT_CHARS:,}" in shown.caption
