"""The queue service with its store in MinIO."""

import math
from collections import Counter
from urllib.parse import unquote

import pytest

from commitlake import Producer, Store
from commitlake.pipelines.messaging.consume import long_running, pacing
from commitlake.pipelines.storage.store import recent_versions
from commitlake.pipelines.workflows.cycle.deferral import Undispatched
from tests.workflows.cycle.queue import Project, running


@pytest.mark.slow
def test_cycles_repeat_few_requests(on_s3, s3, tmp_path, monkeypatch):
    monkeypatch.setattr(recent_versions, "MAX_AGE_SECONDS", math.inf)
    monkeypatch.setattr(long_running, "IDLE_POLL_SECONDS", math.inf)
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 1e-9)
    monkeypatch.setattr(Undispatched, "is_due", False)
    store, project = Store(on_s3.store.spark, on_s3.store.uri), Project(tmp_path).with_groups(a={}, b={})
    store.create_topic("T", queues=1)
    with running(store, project, inbox=str(tmp_path / "inbox")) as service:
        service.settle()
        s3.requests.clear()
        for body in "123":
            Producer(tmp_path / "inbox").send("T", body)
            service.settle()
        assert project.calls("a") == project.calls("b") == list("123")
        assert not [path for _, path in s3.requests if "_staging" in path]
        service.round()
        s3.requests.clear()
        service.round()
        # Leases are renewed on a timer.
        idle = Counter(unquote(path) for _, path in s3.requests if "queue_locks" not in path)
        service.finish()
    assert all("list-type" in path for path in idle), idle
    assert set(idle.values()) == {1}, idle
