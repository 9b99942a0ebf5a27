"""Consumers that keep running, defer their offsets and skip idle polls deliver what the model's single runs do."""

from itertools import chain

import pytest

from commitlake import StoreError
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.consume import long_running
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.tail import LogTail
from commitlake.pipelines.messaging.consume.long_running import LongRunningConsumer
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from commitlake.pipelines.messaging.consume.run import PollLimits
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from tests.messaging.consume.instances import RunningInstances, settle
from tests.messaging.consume.listeners import Listeners
from tests.messaging.consume.test_group_agrees_with_the_model import (
    MAX_AGE_MS,
    QUEUES,
    THREADS,
    TOPICS,
    History,
)
from tests.model.group import HOLD_MS, OPEN, RETRY, Options


class LastingHistory(History):
    """Each topic has a lasting consumer. Between their polls, half of the steps add a message that does not fail."""

    OPTIONS = (Options(newest_only=True), Options(MAX_AGE_MS))

    def __init__(self, store, listeners, seed, tail=None):
        self.consumers, self.tail = {}, tail
        super().__init__(store, listeners, seed)

    def step(self):
        super().step()
        if self.chance.random() < 0.5:
            self.number += (2 - self.number) % 3
            self.happen(self.put([self.chance.choice(QUEUES)]))
            self.happen(self.consume())

    def cancellable(self, topic):
        """The others may have had calls that are not committed yet, so that the command would count them."""
        return [number for number in super().cancellable(topic) if self.model.state(number) in OPEN]

    def before_jump(self, queues):
        stored = read_offsets(self.store.store.snapshot(), "g")
        for queue in queues:
            self.model.lose_uncommitted(queue, stored[queue].next_offset if queue in stored else 0)

    def arguments(self, topic):
        options = self.OPTIONS[TOPICS.index(topic)]
        return {
            "topic": topic,
            "max_reconsume_times": 2,
            "max_age": options.max_age_ms and f"{options.max_age_ms}ms",
            "newest_only": options.newest_only,
            "consume_threads": THREADS if topic == TOPICS[1] else 1,
        }

    def consume(self, is_plain=False):
        clock = self.clock()
        self.note(f"a poll of each consumer at {clock}")

        def poll_all():
            if self.tail is None or self.chance.random() < 0.2:
                self.store.job("dispatch", clock)
            for topic, options in zip(TOPICS, self.OPTIONS, strict=True):
                self.poll(topic, clock)
                self.settled_calls([topic], [*QUEUES, RETRY], clock, options)

        return (poll_all,)

    def poll(self, topic, clock):
        if topic in self.consumers and topic not in self.model.topics:
            with pytest.raises(StoreError, match="unsubscribed"):
                self.consumers.pop(topic)[1].poll(PollLimits())
        if topic not in self.consumers:  # as after a restart
            run = Run("consume", self.store.store.uri, clock, quiet=True)
            listener = self.listeners.name("by_number")
            arguments = ConsumerArguments(group="g", listener=listener, **self.arguments(topic))
            self.consumers[topic] = run, LongRunningConsumer(run, arguments, Schedule(1), tail=self.tail)
        run, consumer = self.consumers[topic]
        run.fixed_now_ms = clock
        with run.at_end:
            if consumer.may_have_work(self.store.store.snapshot()):
                consumer.poll(PollLimits())


class RebalancingHistory(LastingHistory):
    """Each topic has up to three instances that rebalance. Before their polls, one of them joins, stops or is killed."""

    OPTIONS = (Options(MAX_AGE_MS), Options())  # `newest_only` needs one instance

    def __init__(self, store, listeners, seed, monkeypatch):
        self.group = RunningInstances(store.store, monkeypatch)
        self.instances = {topic: [] for topic in TOPICS}
        self.changes = []
        super().__init__(store, listeners, seed)

    def poll(self, topic, clock):
        instances = self.instances[topic]
        while instances and topic not in self.model.topics:
            instance = instances.pop()
            with pytest.raises(StoreError, match="unsubscribed"):
                instance.poll()
            instance.stop()
        for instance in instances:
            instance.run.fixed_now_ms = clock
        self.changes = self.changes or self.chance.sample(["join", "join", "stop", "kill"], 4)
        change = self.changes.pop() if len(instances) > 1 else "join"
        self.note(f"{change} an instance of {topic}, which has {len(instances)}")
        if change == "stop" or len(instances) == 3:
            instances.pop(self.chance.randrange(len(instances))).stop()
        if change == "kill":
            self.kill(instances.pop(self.chance.randrange(len(instances))))
        if change == "join":
            listener = self.listeners.name("by_number")
            options = {"client_id": self.chance.choice("abc"), **self.arguments(topic)}
            instances.append(self.group.start(listener, now_ms=clock, rebalance=True, **options))
            instances[-1].poll()  # as in the model, the topic is subscribed from now on
        settle(*self.chance.sample(instances, len(instances)))
        shares = [[queue_id for name, queue_id in instance.held if name == topic] for instance in instances]
        assert sorted(chain(*shares)) == [0, 1, 2, 3]
        assert max(map(len, shares)) - min(map(len, shares)) <= 1

    def kill(self, instance):
        """Only a kill repeats messages: those after the committed offsets of the instance's own queues."""
        self.before_jump(set(QUEUES).intersection(instance.held))
        instance.kill()


def run_history(history, steps):
    """Take random steps and consume the rest. A failure prints the steps so far."""
    try:
        for _ in range(steps):
            history.step()
        history.now += 2 * HOLD_MS
        history.happen(history.consume())
    except BaseException:
        print("\n".join(history.told))
        raise


@pytest.mark.slow
def test_rebalancing_instances_match_the_model(harness, tmp_path, monkeypatch, seed_and_steps):
    seed, steps = seed_and_steps
    store, listeners = harness(messageDelayLevel="1s 2s 3s"), Listeners(tmp_path, monkeypatch)
    history = RebalancingHistory(store, listeners, seed, monkeypatch)
    try:
        run_history(history, steps)
    finally:
        history.group.stop_all()
    history.expect_agreement()


@pytest.mark.slow
@pytest.mark.parametrize("reads_ahead", [False, True])
def test_random_histories_match_the_model(harness, tmp_path, monkeypatch, seed_and_steps, reads_ahead):
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 3600)
    monkeypatch.setattr(long_running, "IDLE_POLL_SECONDS", 3600)
    seed, steps = seed_and_steps
    store, listeners = harness(messageDelayLevel="1s 2s 3s"), Listeners(tmp_path, monkeypatch)
    history = LastingHistory(store, listeners, seed, LogTail() if reads_ahead else None)
    try:
        run_history(history, steps)
    finally:
        for _, consumer in history.consumers.values():
            consumer.close()
    history.expect_agreement()
