"""A subscription never reuses the generation of an earlier one, whose skips and failures would then apply to it."""

import pytest

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.consume.offsets.awaited import record_start
from commitlake.pipelines.messaging.consume.offsets.committed import (
    Offset,
    OffsetAdvance,
    plan_commit,
    plan_reset,
    read_offsets,
)
from commitlake.pipelines.messaging.consume.options import From, StartOptions
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets
from commitlake.pipelines.storage.metadata.groups import read_groups
from commitlake.pipelines.storage.store.commit import commit
from tests.harness import START_MS

pytestmark = pytest.mark.slow

QUEUE = ("T", 0)


@pytest.fixture
def queue(spark, new_store):
    queue = Store(spark, new_store().uri)
    queue.create_topic("T", queues=1)
    queue.subscribe(group="g", topic="T")
    return queue


def advance(queue, offset, generation=0):
    reached = [OffsetAdvance(QUEUE, offset, generation)]
    return commit(queue, lambda at: plan_commit(at, "g", "", reached, START_MS)).result


def reset(queue):
    commit(queue, lambda at: plan_reset(at, "g", {QUEUE: 0}, START_MS))


def offset_of(queue):
    return read_offsets(queue.snapshot(), "g").get(QUEUE)


def test_group_that_never_committed_continues_after_its_deletion(queue):
    queue.unsubscribe(group="g", topic="T")
    queue.delete_group("g")
    assert [queue.create_group("g").topics for _ in range(2)] == [1, 0]
    assert read_groups(queue.snapshot())["g"].first_generation("T") == 1


def test_reset_of_a_deleted_group_continues_after_its_unsubscription(queue):
    reset(queue)
    queue.delete_group("g")
    queue.unsubscribe(group="g", topic="T")
    reset(queue)
    assert offset_of(queue).generation == 3


def test_commit_of_an_ended_subscription_is_rejected_in_the_next(queue):
    advance(queue, 1)
    queue.unsubscribe(group="g", topic="T")
    queue.subscribe(group="g", topic="T")
    assert (advance(queue, 2)["reset"], offset_of(queue)) == ([QUEUE], None)
    assert advance(queue, 1, generation=1)["recorded"] == {QUEUE: 1}


def test_group_that_awaits_its_topic_starts_in_the_next_generation(queue):
    queue.unsubscribe(group="g", topic="T")
    record_start(Run("job", queue.uri), Subscription("g", "T"), StartOptions(From.last), "", None, True)
    assert offset_of(queue) == Offset(0, 1)


def test_imported_offsets_advance_in_the_next_generation_until_a_reset(queue):
    def imported(offset):
        commit(queue, lambda at: plan_advance_offsets(at, {("g", *QUEUE): offset}, START_MS))
        return offset_of(queue)

    queue.unsubscribe(group="g", topic="T")
    assert [imported(3), imported(4)] == [Offset(3, 1), Offset(4, 1)]
    reset(queue)
    assert imported(5) == Offset(0, 2)
