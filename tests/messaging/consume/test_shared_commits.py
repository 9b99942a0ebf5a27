"""The groups of a job commit their deferred offsets together."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.offsets.committed import plan_reset, read_offsets
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues
from commitlake.pipelines.messaging.consume.offsets.shared import SharedCommits
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import From, StartOptions
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.storage.store import local_files
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.schemas import CONSUMER_OFFSETS
from tests.harness import START_MS
from tests.stored import table_rows

pytestmark = pytest.mark.slow


class Job:
    """Trackers of queue 0 of a topic each, whose stored offsets start at 0."""

    def __init__(self, scenario, *readers):
        self.store, shared, self.trackers = scenario.store, SharedCommits(), {}
        scenario.append(*[{"topic": topic} for topic in "TU" for _ in range(9)])
        rows = [(group, topic, 0, "", 0, 0, START_MS) for group in "abc" for topic in "TU"]
        commit(self.store, lambda at: Plan((at.append(CONSUMER_OFFSETS, rows, key="*"),)))
        scenario.job("dispatch", START_MS)
        for group, topic in readers:
            selection = Selection(Subscription(group, topic))
            client = ClientQueues(
                selection, [(topic, 0)], StartOptions(From.first), self.store, False, "", False
            )
            tracker = self.trackers[group + topic] = OffsetTracker(
                Run("job", self.store.uri), client, shared=shared
            )
            tracker.start([(topic, 0)])
        shared.add(self.trackers.values)
        with shared.others(None, ""):
            pass  # the next commit may wait

    def request(self, name, offset):
        return [self.trackers[name].advance((name[1], 0), offset, 0, is_exclusive=True)]

    def defer(self, **offsets):
        for name, offset in offsets.items():
            self.trackers[name].commit(self.request(name, offset), may_defer=True)

    def stored(self):
        rows = table_rows(self.store, "consumer_offsets")
        assert len(rows) == 6
        return {row.group + row.topic: row.next_offset for row in rows if row.next_offset}

    def versions(self):
        at = self.store.snapshot()
        return at.version(CONSUMER_OFFSETS), *(
            at.transaction_version(CONSUMER_OFFSETS, each) for each in "abc"
        )


@pytest.fixture(autouse=True)
def defers(monkeypatch):
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 3600)


def test_one_commit_moves_every_group_and_raises_each_version(harness):
    job = Job(harness(), "aT", "aU", "bU", "cT")
    job.defer(aT=1, aU=2, bU=3)
    assert (job.stored(), job.versions()) == ({}, (1, -1, -1, -1))
    job.trackers["aT"].commit_deferred()
    assert (job.stored(), job.versions()) == ({"aT": 1, "aU": 2, "bU": 3}, (2, 0, 0, -1))
    job.trackers["bU"].commit_deferred()
    assert job.versions()[0] == 2


def test_request_from_before_another_groups_commit_is_accepted(harness):
    job = Job(harness(), "aT", "bT")
    job.defer(aT=1, bT=1)
    request = job.request("bT", 2)
    job.trackers["aT"].commit_deferred()
    assert job.trackers["bT"].commit(request) == {("T", 0)}
    assert job.stored() == {"aT": 1, "bT": 2}


def test_reset_or_failing_group_holds_back_no_other(harness, monkeypatch):
    job = Job(harness(), "aT", "bT", "cT")
    job.defer(aT=1, bT=5, cT=3)
    commit(job.store, lambda at: plan_reset(at, "b", {("T", 0): 2}, START_MS))
    with monkeypatch.context() as broken:
        broken.setattr(job.trackers["cT"], "plan_deferred", lambda _: 1 / 0)
        job.trackers["aT"].commit_deferred()
    assert job.stored() == {"aT": 1, "bT": 2}
    job.trackers["cT"].commit_deferred()
    assert job.stored() == {"aT": 1, "bT": 2, "cT": 3}


def test_group_commits_alone_if_another_groups_files_cannot_be_written(harness):
    job = Job(harness(), "aT", "bT")
    job.defer(aT=1, bT=1)
    write_file = local_files.write_bytes

    def refused_for_b(spark, path, content):
        if "group=b" in path:
            raise PermissionError(path)
        write_file(spark, path, content)

    with patch.object(local_files, "write_bytes", refused_for_b):
        job.trackers["aT"].commit_deferred()
    assert job.stored() == {"aT": 1}
    job.trackers["bT"].commit_deferred()
    assert job.stored() == {"aT": 1, "bT": 1}


def test_early_commit_leaves_the_other_groups_deferred(harness):
    job = Job(harness(), "aT", "bT")
    job.defer(bT=1)
    job.trackers["aT"].commit(job.request("aT", 1))
    assert job.stored() == {"aT": 1}


def test_write_conflicts_with_a_commit_of_any_of_its_groups(store):
    at = store.snapshot()
    write = at.append(CONSUMER_OFFSETS, [(group, "T", 0, "", 5, 0, 0) for group in "ab"], key="a")
    commit(store, lambda at: Plan((at.append(CONSUMER_OFFSETS, [("b", "T", 0, "", 1, 0, 0)], key="b"),)))
    with pytest.raises(CommitConflictError):
        commit(store, lambda _: Plan((replace(write, other_keys={"b": -1}),)), attempts=1)
    assert read_offsets(store.snapshot(), "b")["T", 0].next_offset == 1
