"""Search parameters, timelines and bodies, without Spark."""

import zlib

import pytest

from commitlake import BadInput
from commitlake.pipelines.monitoring.ui.bodies import MAX_TEXT_CHARS, display_body
from commitlake.pipelines.monitoring.ui.body_text import MAX_SEARCHED_CHARS, spellings
from commitlake.pipelines.monitoring.ui.highlights import split_at_key, split_at_text
from commitlake.pipelines.monitoring.ui.history import MessageHistory
from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.monitoring.ui.timeline import timeline
from commitlake.pipelines.times import format_time
from tests.harness import DISCARDED, HALF, OP, SCHEDULE, START_MS
from tests.monitoring.ui.sample_records import BROKER_MARKER, DELAYED, PREPARED, RETRY, TIMED, local, records

pytestmark = pytest.mark.quick


def test_blank_fields_are_ignored_and_times_resolved():
    form = {"key": " k ", "id": "", "topic": " ", "begin": "-1m", "end": "2023-11-14 22:13:20", "before": "0"}
    assert SearchRequest.parse(form, START_MS, "UTC") == SearchRequest(
        key="k", begin=START_MS - 60_000, end=START_MS + 999, before=0
    )


@pytest.mark.parametrize(
    ("end", "last"),
    [
        ("2026-11-21", "2026-11-21T23:59:59.999Z"),
        ("2026-11-21 07:20", "2026-11-21T07:20:59.999Z"),
        ("2026-11-21T07:20:58+01:00", "2026-11-21T06:20:58.999Z"),
        ("2026-11-21#07:20:58", "2026-11-21T07:20:58.999Z"),
        ("2026-11-21#07:20:58:100", "2026-11-21T07:20:58.100Z"),
        ("2026-11-21T07:20:58.000Z", "2026-11-21T07:20:58.000Z"),
        ("1795245658000", "2026-11-21T07:20:58.000Z"),
    ],
)
def test_end_time_includes_its_whole_unit(end, last):
    request = SearchRequest.parse({"topic": "T", "begin": end, "end": end}, START_MS, "UTC")
    assert format_time(request.end) == last
    assert SearchRequest.parse(request.parameters(), 0, "UTC") == request


@pytest.mark.parametrize(
    ("form", "code"),
    [
        ({"key": "", "begin": "-1h"}, "MISSING_OPTION"),
        ({"text": "Ada"}, "MISSING_OPTION"),
        ({"view": "messages"}, "INVALID_OPTION"),
        ({"key": "k", "id": "i"}, "CONFLICTING_OPTIONS"),
        ({"topic": "T", "tag": "a"}, "INVALID_OPTION"),
        ({"topic": "T", "before": "9" * 19}, "INVALID_OPTION"),
        ({"topic": "T", "begin": "lunch"}, "INVALID_TIME"),
        *(
            ({"topic": "T", "end": text}, "INVALID_TIME")
            for text in ("2026", "-2", "-1", "0", "1130", "202611", "9" * 16)
        ),
        ({"topic": "T", "text": "x" * (MAX_SEARCHED_CHARS + 1)}, "INVALID_OPTION"),
        ({"topic": "T", "end": "9" * 30}, "INVALID_TIME"),
        ({"topic": "T", "begin": "now", "end": "-1h"}, "INVALID_TIME"),
    ],
)
def test_invalid_search_is_rejected(form, code):
    with pytest.raises(BadInput) as rejected:
        SearchRequest.parse(form, START_MS, "UTC")
    assert rejected.value.code == code


@pytest.mark.parametrize(
    ("rows", "titles"),
    [
        ([{}, {}], ["Stored", "Stored"]),
        ([{"topic": SCHEDULE}, {}], ["Scheduled", "Delivered"]),
        ([TIMED, TIMED | {"TIMER_ROLL_TIMES": 1}, {}], ["Scheduled", "Retained", "Delivered"]),
        ([PREPARED, BROKER_MARKER], ["Transaction open", "Rolled back"]),
        ([{"topic": HALF}, {"sys_flag": 8}], ["Transaction open", "Committed"]),
        ([{"purpose": "commit"}, {"topic": OP, "purpose": "commit"}], ["Committed"]),
        ([{"topic": HALF}, {"topic": OP, "purpose": "rollback"}], ["Transaction open", "Rolled back"]),
        (
            [{"topic": HALF}, {"topic": HALF}, {"topic": DISCARDED}],
            ["Transaction open", "Transaction checked", "Discarded"],
        ),
    ],
)
def test_records_become_events(rows, titles):
    assert [event.title for event in timeline(MessageHistory(records(*rows)))] == titles


def test_due_retry_is_delivered_to_its_topic_not_to_the_listener():
    (event,) = timeline(local(RETRY))
    assert (event.title, event.description) == ("Delivered", "to the retry topic of group g")


def test_schedule_event_has_the_final_due_time():
    (event,) = timeline(local(DELAYED | {"TIMING-LIST": "1,1,"}), (3_600_000,))
    assert event.due_ms == DELAYED["due_ms"] + 2 * 3_600_000


def test_archived_event_has_its_upstream_time():
    (event,) = timeline(local({"append_id": "archive 0A 1234 0 7 broker a"}))
    assert (event.time_ms, "on broker a" in event.description) == (1234, True)


@pytest.mark.parametrize(
    ("body", "sys_flag", "text"),
    [
        (b"", 0, ""),
        ("订单".encode(), 0, "订单"),
        (b"\xff\x01", 0, "ff 01"),
        (b"a\0", 0, "61 00"),
        (zlib.compress(b"text"), 1, "text"),
        (b"bad", 1, "62 61 64"),
        (zlib.compress(b"\xff"), 1, "ff"),
        (b'{"a": 1', 0, '{"a": 1'),
        (
            b'{"a":129.90,"a":[1e400,{ }],"b":"\\",[:"}',
            0,
            '{\n  "a": 129.90,\n  "a": [\n    1e400,\n    { }\n  ],\n  "b": "\\",[:"\n}',
        ),
    ],
)
def test_body_is_text_or_hex(body, sys_flag, text):
    assert display_body(body, sys_flag, 100).text == text


def test_caption_reports_a_shortened_body():
    shown = display_body(b"x" * (MAX_TEXT_CHARS + 1), 0, 100)
    assert len(shown.text) == MAX_TEXT_CHARS
    assert f"{MAX_TEXT_CHARS:,}" in shown.caption
    assert len(shown.content) == MAX_TEXT_CHARS + 1


def test_deeply_nested_json_is_shown():
    body = b"[" * 50_000 + b"]" * 50_000
    assert "".join(display_body(body, 0, 100).text.split()) == body.decode()


@pytest.mark.parametrize(
    ("text", "compact"),
    [
        ('"country": "PE"', ['"country":"PE"']),
        ('"name": "Ada  Byrne",   "items": [ {', ['"name":"Ada  Byrne","items":[{']),
        ('"note": "a \\" b c', ['"note":"a \\" b c']),
        ('"country":"PE"', []),
        ("paid: in full", []),
    ],
)
def test_text_copied_from_indented_json_is_also_searched_in_compact_form(text, compact):
    assert spellings(text) == [text, *compact]


@pytest.mark.parametrize(
    ("split", "shown", "searched", "matches"),
    [
        (split_at_text, "a.c abc (A.C)", "a.c", ["a.c", "A.C"]),
        (split_at_text, "(x) [y", "(x) [", ["(x) ["]),
        (split_at_text, '{"city":"Oslo"}', '"city": "oslo"', ['"city":"Oslo"']),
        (split_at_text, "İİ 订单 x", "订单", ["订单"]),
        (split_at_text, "body", None, []),
        (split_at_key, "Order-1 order-12 my-order-1 order-1", "order-1", ["order-1"]),
        (split_at_key, "in New York", "New York", ["New York"]),
        (split_at_key, "", "unique", []),
    ],
)
def test_matches_are_split_out_and_the_text_is_kept(split, shown, searched, matches):
    parts = split(shown, searched)
    assert [part for part, is_match in parts if is_match] == matches
    assert "".join(part for part, _ in parts) == shown
