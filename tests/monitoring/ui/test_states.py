"""Grouping records into messages and deciding their states, without Spark."""

from dataclasses import replace

import pytest
from pyspark.sql import Row

from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.monitoring.ui.history import MessageHistory, group_by_message
from commitlake.pipelines.monitoring.ui.positions import ReadPositions
from commitlake.pipelines.monitoring.ui.states import (
    EXPLANATIONS,
    State,
    Status,
    group_statuses,
    message_status,
)
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, EXPIRED_MARK
from tests.harness import DISCARDED, OP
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
    imported,
    local,
    record,
    records,
)

pytestmark = pytest.mark.quick

NOBODY = ReadPositions()
ERASED = {"sys_flag": ERASED_MARK, "UNIQ_KEY": ""}
ARCHIVED = {"append_id": "archive 0A 1 0 0 broker-a"}
REDRIVEN = {"purpose": "redrive", "queue_offset": 1}


def having_read(topic=0, retries=0, **others) -> ReadPositions:
    """Positions in which group `g` has read so many messages of topic T and of its retry topic."""
    readers = {group: {0: offset} for group, offset in ({"g": topic} | others).items()}
    return ReadPositions({"T": readers, "%RETRY%g": {"g": {0: retries}}})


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


@pytest.mark.parametrize(
    ("history", "state"),
    [
        (local({}), State.STORED),
        (local(DELAYED), State.SCHEDULED),
        (local(DELAYED, {}), State.STORED),
        (local(TIMED, TIMED | {"purpose": "roll"}), State.SCHEDULED),
        (local(TIMED, CANCEL), State.CANCELLED),
        (local(TIMED, {}, CANCEL), State.STORED),
        (local(PREPARED, PREPARED), State.OPEN_TRANSACTION),
        (local(PREPARED, {"topic": OP, "purpose": "rollback"}), State.ROLLED_BACK),
        (local(PREPARED, {}, {"topic": OP, "purpose": "commit"}), State.STORED),
        (local(PREPARED, {"topic": DISCARDED, "REAL_TOPIC": "T"}), State.DISCARDED),
        (local({}, BACKOFF), State.RETRYING),
        (local({}, BACKOFF, RETRY, DEAD), State.DEAD_LETTERED),
        (local(DELAYED | ERASED), State.ERASED),
        (local({"sys_flag": EXPIRED_MARK}), State.EXPIRED),
        (local({"sys_flag": EXPIRED_MARK}, DEAD), State.DEAD_LETTERED),
        (imported(TIMED, {}), State.STORED),
        (imported(PREPARED, PREPARED), State.OPEN_TRANSACTION),
        (imported(PREPARED, BROKER_MARKER), State.ROLLED_BACK),
        (imported(PREPARED, {"sys_flag": 8}), State.STORED),
        (imported(PREPARED, {"sys_flag": 8}, PREPARED), State.STORED),
        (imported(PREPARED, BROKER_MARKER, {"topic": DISCARDED}), State.ROLLED_BACK),
        (imported(DEAD), State.DEAD_LETTERED),
        (MessageHistory(records(ARCHIVED, ARCHIVED | RETRY)), State.STORED),
    ],
)
def test_state_follows_from_the_records(history, state):
    assert message_status(history, NOBODY).state == state


@pytest.mark.parametrize(
    ("row", "floors", "state"),
    [
        (DELAYED, {"schedule:2": 1}, State.SCHEDULED),
        (DELAYED, {"schedule:1": 1}, State.STORED),
        (TIMED, {"timer:queue_offset": 1, "timer:read_time_ms": DUE_MS - 1_000}, State.SCHEDULED),
        (TIMED, {"timer:queue_offset": 1, "timer:read_time_ms": DUE_MS}, State.STORED),
        (PREPARED, {"half": 1}, State.ROLLED_BACK),
    ],
)
def test_import_watermarks_end_pending_messages(row, floors, state):
    assert message_status(imported(row), ReadPositions(floors=floors)).state == state


@pytest.mark.parametrize(("levels", "later_ms"), [("", 0), ("1,2,", 6_000), ("9", 5_000), ("1,x", 0)])
def test_due_time_includes_the_remaining_delay_levels(levels, later_ms):
    status = message_status(
        local(DELAYED | {"TIMING-LIST": levels}), ReadPositions(delay_levels_ms=(1_000, 5_000))
    )
    assert status.due_ms == DUE_MS + later_ms


@pytest.mark.parametrize(
    ("history", "positions", "status"),
    [
        (local({}), having_read(0), Status(State.WAITING)),
        (local({}), having_read(1), Status(State.CONSUMED)),
        (local({"queue_id": 1}), having_read(1), Status(State.WAITING)),
        (local({}), ReadPositions(subscriptions={"T": {"g": Subscription("g", "T")}}), Status(State.WAITING)),
        (local({}, BACKOFF), having_read(1), Status(State.RETRYING, "attempt 2", DUE_MS)),
        (local({}, BACKOFF, RETRY), having_read(1), Status(State.RETRYING, "attempt 2")),
        (local({}, BACKOFF, RETRY), having_read(1, 1), Status(State.CONSUMED, "on attempt 2")),
        (imported({}, BACKOFF, RETRY), having_read(1, 1), Status(State.CONSUMED, "on attempt 2")),
        (local({}, DEAD), having_read(1), Status(State.DEAD_LETTERED, "after 2 attempts")),
        (local({}, DEAD, REDRIVEN), having_read(1), Status(State.REDRIVEN, "not consumed yet")),
        (local({}, DEAD, RETRY | REDRIVEN), having_read(1, 2), Status(State.CONSUMED, "after a redrive")),
        (
            local({}, DEAD, REDRIVEN | {"topic": "Manual"}),
            having_read(1),
            Status(State.REDRIVEN, "to Manual"),
        ),
        (local({}, DEAD, REDRIVEN, DEAD), having_read(2), Status(State.DEAD_LETTERED, "after 2 attempts")),
        (
            replace(local({}), excluding_filters={"g": "paid"}),
            having_read(1),
            Status(State.FILTERED, "because the group selects only “paid”"),
        ),
        (
            local({}),
            replace(having_read(0), blocked={("g", "T", 0, 0): Row(tries=2, due_ms=DUE_MS)}),
            Status(State.RETRYING, "attempt 3, blocking its queue", DUE_MS),
        ),
    ],
)
def test_state_in_a_group(history, positions, status):
    assert group_statuses(history, positions) == {"g": status}


@pytest.mark.parametrize(
    ("outcome", "state"), [("dropped", State.DROPPED), ("oversized", State.DEAD_LETTERED)]
)
def test_failure_without_a_record_is_not_consumed(outcome, state):
    failure = Row(group="g", source_offset=0, attempt=1, outcome=outcome)
    assert message_status(replace(local({}), failures=[failure]), having_read(1)).state == state


def test_group_that_needs_attention_decides():
    assert message_status(local({}), having_read(1, h=1)) == Status(State.CONSUMED, "by g, h")
    assert message_status(local({}), having_read(1, h=0)) == Status(State.WAITING, "for h")
    assert message_status(local({}, DEAD), having_read(1, h=1)) == Status(
        State.DEAD_LETTERED, "in g, after 2 attempts"
    )


def test_groups_cannot_read_pending_messages_or_deleted_topics():
    assert group_statuses(local(DELAYED), having_read(1)) == {}
    assert group_statuses(imported({}), replace(having_read(1), floors={"deleted:T": 1})) == {}


@pytest.mark.parametrize("topic", ["%RETRY%g_T", "%RETRY%g+T"])
def test_pop_retry_has_its_group_and_topic(topic):
    retry = record(0, {"topic": topic}, {"%RETRY%g_T": "g"})
    assert (retry.group, retry.home_topic) == ("g", "T")


def test_every_state_is_explained():
    assert set(EXPLANATIONS) == set(State)
