"""Running instances of group `g` in one process, whose polls a test starts."""

import math

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.consume import long_running
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.fetching.tail import LogTail
from commitlake.pipelines.messaging.consume.long_running import LongRunningConsumer
from commitlake.pipelines.messaging.consume.queues import held, instances
from commitlake.pipelines.messaging.consume.run import PollLimits
from commitlake.pipelines.storage.store import leases
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from tests.seeded import has_new_log, seed


class Instance:
    def __init__(self, group, arguments, now_ms):
        self._group, self.warnings = group, []
        self.schedule = Schedule(1)
        self.run = Run("consume", group.store.uri, now_ms, quiet=True)
        self.run.warn = self.warnings.append
        with self.run.at_end:
            self.consumer = LongRunningConsumer(self.run, arguments, self.schedule, tail=LogTail())

    @property
    def held(self):
        """The names of the queues that the store shows as leased to this instance."""
        locks = leases.read_locks(self._group.store.snapshot(), "g")
        return sorted(name for name, lock in locks.items() if lock.holder == self.run.run_id and name[1] >= 0)

    @property
    def has_work(self):
        return self.consumer.may_have_work(self._group.store.snapshot())

    def poll(self, interval=math.inf):
        self._group.process = self.run.run_id
        with self.run.at_end:
            return self.consumer.poll(
                PollLimits(interval_seconds=interval, has_next=lambda: interval < math.inf)
            )

    def stop(self):
        self._group.running.remove(self)
        with self.run.at_end:
            return self.consumer.close()

    def kill(self):
        self._group.running.remove(self)
        self.consumer.abandon()
        self._group.killed.add(self.run.run_id)


class RunningInstances:
    """Each instance counts as a process on this machine. No lease expires, and offsets are deferred until the end."""

    def __init__(self, store, monkeypatch):
        self.store, self.running, self.killed, self.process = store, [], set(), None
        monkeypatch.setattr(pacing, "COMMIT_SECONDS", 3600)
        monkeypatch.setattr(long_running, "IDLE_POLL_SECONDS", 3600)
        monkeypatch.setattr(leases, "MAX_CLOCK_SKEW_MS", 10**9)
        monkeypatch.setattr(held, "process_of", lambda _: self.process)
        for module in (leases, instances):
            monkeypatch.setattr(module, "is_gone", self.killed.__contains__)

    def fill(self, rows, now_ms=None, **options):
        """Put and dispatch plain messages in a cycle. The store's first ones are seeded, unless an instance is running."""
        if has_new_log(self.store) and not self.running:
            seed(self.store, now_ms or system_time_ms(), *rows)
        else:
            self.store.run_cycle(self.store.spark.createDataFrame(rows), now_ms=now_ms, **options)

    def start(self, listener, topic="T", now_ms=None, **options):
        arguments = ConsumerArguments(group="g", topic=topic, listener=listener, **options)
        self.running.append(Instance(self, arguments, now_ms))
        return self.running[-1]

    def stop_all(self):
        for instance in list(self.running):
            instance.stop()


def settle(*running):
    """Let the instances poll until none has work. A held instance keeps its backlog, so only its handovers count."""
    waiting = set()
    for _ in range(20):
        polls = {
            each: each.poll()
            for each in running
            if (each.consumer.has_due_handover() if each in waiting else each.has_work)
        }
        if not polls:
            return
        waiting |= {each for each, result in polls.items() if result.held_until_ms is not None}
    raise AssertionError("the instances do not become idle")
