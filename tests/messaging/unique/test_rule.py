"""The rule of unique topics, and the settings that go with it."""

import pytest

from commitlake import BadInput
from commitlake.pipelines.messaging.unique.rule import (
    Cancellation,
    Holder,
    Offer,
    State,
    Verdict,
    verdicts_on,
)
from commitlake.pipelines.storage.metadata.topics import TopicConfig
from commitlake.pipelines.storage.metadata.unique_windows import expect_retention_covers, parse_window_ms
from commitlake.pipelines.storage.rocketmq.settings import Settings

ACCEPTED, REPEAT, CONFLICT, STORED_CANCELLED = Verdict
COMMITTED, OPEN, CANCELLED = State
PUT, SEND, HALF = Offer(Holder(1)), Offer(Holder(1), is_send=True), Offer(Holder(1, OPEN))
HOLD = Holder(None, CANCELLED, is_stored=True, cancelled_ms=10)


@pytest.mark.parametrize(
    ("offer", "holders", "expected"),
    [
        (PUT, [], ACCEPTED),
        (PUT, [Holder(1)], REPEAT),
        (SEND, [Holder(1)], REPEAT),
        (PUT, [Holder(2)], CONFLICT),
        (PUT, [Holder(2), Holder(1)], REPEAT),
        (PUT, [Holder(1, OPEN)], ACCEPTED),
        (PUT, [Holder(2, OPEN)], ACCEPTED),
        (HALF, [Holder(1, OPEN)], REPEAT),
        (HALF, [Holder(2, OPEN)], CONFLICT),
        (HALF, [Holder(1)], REPEAT),
        (PUT, [Holder(1, CANCELLED)], REPEAT),
        (PUT, [Holder(2, CANCELLED)], STORED_CANCELLED),
        (PUT, [HOLD], STORED_CANCELLED),
        (HALF, [HOLD], STORED_CANCELLED),
        (PUT, [HOLD, Holder(2)], CONFLICT),
        (SEND, [HOLD], ACCEPTED),
        (SEND._replace(sent_ms=10), [HOLD], ACCEPTED),
        (SEND._replace(sent_ms=9), [HOLD], STORED_CANCELLED),
        (SEND._replace(sent_ms=9), [HOLD, Holder(1, CANCELLED)], REPEAT),
        (SEND._replace(sent_ms=11), [HOLD, Holder(1, CANCELLED, cancelled_ms=12)], ACCEPTED),
        (SEND._replace(sent_ms=11), [Holder(1, CANCELLED, cancelled_ms=12)], REPEAT),
        (SEND, [Holder(1, CANCELLED)], ACCEPTED),
        (PUT, [Holder(2), Holder(1, CANCELLED)], REPEAT),
        (SEND, [Holder(1, CANCELLED), Holder(2)], CONFLICT),
        (PUT._replace(is_appended=True), [Holder(2)], ACCEPTED),
    ],
)
def test_verdict_on_one_message(offer, holders, expected):
    assert list(verdicts_on([offer], holders)) == [expected]


def test_only_accepted_rows_hold_the_key_for_later_ones():
    other = Offer(Holder(2))
    assert list(verdicts_on([PUT, other, other, PUT], [])) == [ACCEPTED, CONFLICT, CONFLICT, REPEAT]


@pytest.mark.parametrize(
    ("cancellation", "timer_ms", "expected"),
    [
        (Cancellation(range(100)), 50, ACCEPTED),
        (Cancellation(range(50)), 50, REPEAT),
        (Cancellation(range(100)), None, REPEAT),
        (Cancellation(range(100), reaches_store=False), 50, REPEAT),
    ],
)
def test_cancellation_lets_only_a_later_send_replace_its_message(cancellation, timer_ms, expected):
    stored = Holder(1, timer_ms=timer_ms, is_stored=True)
    assert list(verdicts_on([SEND, cancellation, SEND], [stored])) == [REPEAT, ACCEPTED, expected]


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ([], ACCEPTED),
        ([HOLD, Holder(1, CANCELLED, is_stored=True)], ACCEPTED),
        ([Holder(1, timer_ms=50, is_stored=True)], ACCEPTED),
        ([Holder(2, is_stored=True, is_open=True)], ACCEPTED),
        ([Holder(1, is_stored=True)], REPEAT),
        ([Holder(2, is_stored=True)], CONFLICT),
    ],
)
def test_row_of_the_same_input_replaces_a_message_unless_it_is_consumed(stored, expected):
    assert list(verdicts_on([Cancellation(), PUT], stored)) == [ACCEPTED, expected]


def test_send_from_before_a_request_stays_cancelled_in_any_order():
    earlier, later = SEND._replace(sent_ms=9), SEND._replace(sent_ms=11)
    rows = [Cancellation(sent_ms=10), earlier, earlier, later]
    assert list(verdicts_on(rows, [])) == [ACCEPTED, STORED_CANCELLED, REPEAT, ACCEPTED]


@pytest.mark.parametrize("window", ["0s", "30", "-1d", "", "9" * 30 + "d"])
def test_window_must_be_a_positive_duration(window):
    with pytest.raises(BadInput) as failure:
        parse_window_ms(window)
    assert failure.value.code == "INVALID_DURATION"


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [
        ({}, False),
        ({"fileReservedTime": "2"}, False),
        ({"fileReservedTime": "1"}, True),
        ({"fileReservedTime": "1", "topicReservedTime": "T:2"}, True),
        ({"topicReservedTime": "T:1"}, False),
        ({"topicReservedTime": "T:1", "topicExpiryEnable": "true"}, True),
        ({"topicReservedTime": "T:2;other:1", "topicExpiryEnable": "true"}, False),
    ],
)
def test_retention_must_cover_the_window(settings, is_refused):
    try:
        expect_retention_covers({"T": parse_window_ms("61m")}, Settings.of(settings))
        code = None
    except BadInput as failure:
        code = failure.code
    assert code == ("RETENTION_TOO_SHORT" if is_refused else None)


def test_window_survives_a_queue_change_and_is_not_exported():
    config = TopicConfig("T").with_unique_for(5).with_queue_changes([7])
    assert (config.unique_for_ms, config.rocketmq_attributes, config.without_effect) == (5, {}, [])
    assert config.with_unique_for(0) == TopicConfig("T").with_queue_changes([7])
