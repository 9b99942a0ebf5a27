"""The positions of a group's topics in its retry queue, their routing, and the group's retry limit. Needs no Spark."""

import random

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.retries.survey import RetryRouting
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.metadata.groups import (
    SubscriptionGroupConfig,
    with_group_created,
    with_group_updated,
)
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from tests.messaging.consume.test_options import call_options

DEFAULT = SubscriptionGroupConfig("g", consume_message_orderly=True)


@pytest.mark.parametrize("seed", range(20))
def test_each_retry_is_read_once_by_its_topic(seed):
    chance, queue, read, positions = random.Random(seed), [], [], RetryPositions()
    for _ in range(200):
        queue += chance.choices("abc", k=chance.randint(0, 2))
        if chance.random() < 0.5:
            new = range(positions.surveyed_to, len(queue))
            positions = positions.surveyed({queue[offset]: offset for offset in reversed(new)}, len(queue))
        topic = chance.choice("ab")  # nobody consumes c
        start = positions.of(topic)
        end = chance.randint(start, positions.surveyed_to)
        read += [offset for offset in range(start, end) if queue[offset] == topic]
        positions = RetryPositions.of_offsets(positions.moved(topic, end).as_offsets())
        assert sorted(read) == [offset for offset, name in enumerate(queue) if offset < positions.of(name)]
        assert len(positions.as_offsets()) <= 5
    assert positions.lowest == queue.index("c")


def test_a_group_that_has_caught_up_stores_only_the_ordinary_offset():
    positions = RetryPositions(3).surveyed({"a": 3, "b": 4}, 6)
    assert positions.moved("a", 6).as_offsets() == {"": 4, "topic": 6, "topic:b": 4}
    assert positions.moved("a", 6).moved("b", 6).as_offsets() == {"": 6}


def test_no_topic_passes_retries_that_were_not_surveyed():
    assert RetryPositions(3, {"a": 1}).moved("a", 9) == RetryPositions(3)


def test_an_imported_offset_moves_every_topic():
    stored = {"topic": 6, "topic:a": 1, "topic:b": 4}
    assert RetryPositions.of_offsets({**stored, "": 2}) == RetryPositions(6, {"a": 2, "b": 4})
    assert RetryPositions.of_offsets({**stored, "": 8}) == RetryPositions(8)


@pytest.mark.parametrize(
    ("origin", "topic", "belongs", "is_read"),
    [
        ("orders", "orders", True, True),
        ("refunds", "orders", False, False),
        ("other", "orders", False, False),
        ("%RETRY%g", "orders", False, True),  # it names no topic
        ("unknown", "orders", False, True),
        ("other", "%DLQ%h", True, True),
        ("refunds", "%DLQ%h", False, False),
        ("refunds", "%RETRY%g", True, True),
    ],
)
def test_routing(origin, topic, belongs, is_read):
    routing = RetryRouting("g", {"orders", "refunds", "%DLQ%h"}, {"orders", "refunds", "other", "%DLQ%h"})
    assert (routing.belongs_to(origin, topic), routing.is_read_by(origin, topic)) == (belongs, is_read)


@pytest.mark.parametrize(
    ("changes", "limit"),
    [({}, INT_MAX), ({"retry_queue_nums": 2}, INT_MAX), *(({"retry_max_times": n}, n) for n in (0, 1, 16))],
)
def test_an_orderly_group_has_a_retry_limit_only_if_it_was_set(changes, limit):
    group = with_group_updated({"g": DEFAULT}, "g", changes)["g"]
    assert call_options(group).max_reconsume_times == limit
    assert call_options(group, max_reconsume_times=7).max_reconsume_times == 7
    assert (group.without_effect, group.broker_attributes) == ([], {})


def test_creating_a_group_again_keeps_or_records_an_explicit_default_limit():
    explicit = DEFAULT.with_options({"retry_max_times": 16})
    assert with_group_created({"g": DEFAULT}, explicit) == {"g": explicit}
    assert with_group_created({"g": explicit}, DEFAULT) == {"g": explicit}
    with pytest.raises(BadInput) as refusal:
        with_group_created({"g": explicit}, DEFAULT.with_options({"retry_max_times": 3}))
    assert refusal.value.code == "GROUP_EXISTS"
