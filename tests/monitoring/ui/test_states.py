"""Grouping records into messages and summarizing their states, without Spark."""

from dataclasses import replace

import pytest
from pyspark.sql import Row

from commitlake.pipelines.monitoring.ui.history import MessageHistory, Status, group_by_message
from commitlake.pipelines.monitoring.ui.states import (
    EXPLANATIONS,
    LABELS,
    MARKER,
    NOT_SUBSCRIBED,
    group_statuses,
    message_status,
    status_in_group,
)
from commitlake.pipelines.monitoring.ui.timeline import timeline
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK
from commitlake.pipelines.storage.views.states import State
from tests.monitoring.ui.sample_records import (
    BACKOFF,
    BROKER_MARKER,
    CANCEL,
    DEAD,
    DELAYED,
    DUE_MS,
    IMPORTED,
    PREPARED,
    RETRY,
    TIMED,
    local,
    record,
    records,
)

pytestmark = pytest.mark.quick

ERASED = {"sys_flag": ERASED_MARK, "UNIQ_KEY": ""}
FOR_ALL = {
    "topic": CANCELLATION_TOPIC,
    "UNIQ_KEY": "",
    "origin_offset": 0,
    "purpose": "cancel",
    "claim": "cancel",
}
ARCHIVED = {"append_id": "archive 0A 1 0 0 broker-a"}


@pytest.mark.parametrize(
    ("rows", "messages"),
    [
        ([{}, {}], [[0], [1]]),
        ([DELAYED, {}, {"origin_offset": 0}, DEAD | {"origin_offset": 1}], [[0, 2], [1, 3]]),
        ([IMPORTED, IMPORTED | DEAD, {"origin_offset": 1}, {}], [[0, 1, 2], [3]]),
        ([IMPORTED, {"origin_offset": 77}], [[0, 1]]),
        ([ARCHIVED, ARCHIVED | DEAD], [[0, 1]]),
        ([ARCHIVED | DEAD, ARCHIVED], [[0, 1]]),
        ([IMPORTED, IMPORTED | {"body_crc": 1}, IMPORTED | DEAD], [[0, 2], [1]]),
        ([IMPORTED, IMPORTED, IMPORTED | DEAD | {"ORIGIN_MESSAGE_ID": "7F" * 8 + "0" * 16}], [[0, 2], [1]]),
        ([IMPORTED | ERASED, IMPORTED | ERASED], [[0], [1]]),
        ([IMPORTED | DELAYED, IMPORTED | {"REAL_TOPIC": "T"}, IMPORTED | {"REAL_TOPIC": "T"}], [[0, 1, 2]]),
        ([IMPORTED, IMPORTED | {"born_timestamp": 1, "body_crc": 1}], [[0], [1]]),
        ([IMPORTED, IMPORTED | {"born_timestamp": 1, "topic": "Forwarded"}], [[0], [1]]),
        ([IMPORTED, IMPORTED | RETRY | {"born_timestamp": 1}], [[0, 1]]),
        (
            [IMPORTED | ERASED, IMPORTED | DEAD | ERASED, IMPORTED | ERASED | {"born_timestamp": 1}],
            [[0, 1], [2]],
        ),
        ([IMPORTED | PREPARED | {"UNIQ_KEY": ""}, IMPORTED | {"UNIQ_KEY": "", "sys_flag": 8}], [[0, 1]]),
        ([{}, {}, FOR_ALL], [[0, 2], [1]]),
        ([TIMED, CANCEL, TIMED], [[0, 1], [1, 2]]),
        ([TIMED, CANCEL | {"due_ms": 1}], [[0], [1]]),
        ([TIMED, CANCEL | {"TIMER_DEL_UNIQKEY": "u"}], [[0], [1]]),
        ([IMPORTED | TIMED, IMPORTED | CANCEL | {"TIMER_DEL_UNIQKEY": "u"}], [[0, 1]]),
        ([IMPORTED | PREPARED, IMPORTED | BROKER_MARKER], [[0, 1]]),
    ],
)
def test_records_are_grouped_by_message(rows, messages):
    grouped = group_by_message(records(*rows)[::-1])
    assert [[each.physical_offset for each in message] for message in grouped] == messages


def having(**statuses: Status) -> MessageHistory:
    return replace(local({}), statuses=statuses)


def test_group_that_needs_attention_decides():
    consumed, dead = Status(State.CONSUMED), Status(State.DEAD_LETTERED, "after 2 attempts")
    assert message_status(having(g=consumed, h=consumed)) == Status(State.CONSUMED, "by g, h")
    assert message_status(having(g=consumed, h=Status(State.WAITING))) == Status(State.WAITING, "for h")
    assert message_status(having(g=dead, h=consumed)) == Status(State.DEAD_LETTERED, "in g, after 2 attempts")
    assert message_status(having(g=Status(State.FILTERED))) == Status(State.FILTERED, "by g")


@pytest.mark.parametrize("state", State)
def test_badge_is_a_state_of_the_view(state):
    assert message_status(having(g=Status(state))).state == state


@pytest.mark.parametrize("cancellation", [CANCEL, FOR_ALL])
def test_record_without_a_message_has_no_state_of_the_view(cancellation):
    assert message_status(MessageHistory(records(cancellation))).state == MARKER


def test_cancellation_in_one_group_leaves_the_others_scheduled():
    history = having(g=Status(State.CANCELLED), h=Status(State.SCHEDULED, due_ms=DUE_MS))
    assert message_status(history) == Status(State.SCHEDULED, "for h", DUE_MS)
    assert group_statuses(history) == history.statuses


def test_timeline_has_cancellations_and_skips():
    history = local({}, BACKOFF, FOR_ALL | {"claim": "settle"}, FOR_ALL | {"claim": "cancel:g"}, FOR_ALL)
    skip = Row(group="h", client_id="", source_offset=0, reason="cancelled", skipped_ms=DUE_MS)
    assert [(each.title, each.description) for each in timeline(replace(history, skips=[skip]))[2:]] == [
        ("Cancellation requested", "for group g"),
        ("Cancellation requested", "for every group"),
        ("Left out", "by group h, because it was cancelled"),
    ]


def test_timeline_explains_each_reason_for_a_skip():
    skips = [
        Row(group="h", client_id="", source_offset=0, reason=each, skipped_ms=DUE_MS) for each in SkipReason
    ]
    events = timeline(replace(local({}), skips=skips))[1:]
    assert len({each.description for each in events}) == len(SkipReason)


def test_state_that_was_searched_for_decides():
    history = having(g=Status(State.DEAD_LETTERED), h=Status(State.CONSUMED))
    assert message_status(history, State.CONSUMED) == Status(State.CONSUMED, "by h")


def test_groups_cannot_read_pending_messages():
    scheduled = Status(State.SCHEDULED, due_ms=DUE_MS)
    history = having(g=scheduled)
    assert (group_statuses(history), message_status(history)) == ({}, scheduled)
    assert [status_in_group(group, history).state for group in "gh"] == [State.SCHEDULED, NOT_SUBSCRIBED]


@pytest.mark.parametrize("topic", ["%RETRY%g_T", "%RETRY%g+T"])
def test_pop_retry_has_its_group_and_topic(topic):
    retry = record(0, {"topic": topic}, {"%RETRY%g_T": "g"})
    assert (retry.group, retry.home_topic) == ("g", "T")


def test_every_state_is_explained():
    assert set(EXPLANATIONS) == set(LABELS) == {*State, NOT_SUBSCRIBED, MARKER}
