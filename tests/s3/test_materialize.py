"""A materialized table on MinIO, under a race between two drivers and a lost reply."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from commitlake.pipelines.engine.spark_internals.delta_log_stores import CONDITIONAL_LOG_STORE
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.lake.topics.planning import RefreshRequest
from commitlake.pipelines.lake.topics.refresh import refresh
from tests.lake.scenario import Scenario
from tests.s3.test_commits import WAIT_SECONDS, two_drivers

pytestmark = pytest.mark.slow


def test_target_on_s3_gets_each_message_once(harness, s3, bucket, monkeypatch):
    orders = Scenario(harness(), "id INT", f"s3a://{bucket}/orders")
    spark, held, released = orders.store.spark, threading.Event(), threading.Event()
    orders.append({"id": 1})
    assert orders.materialize()["written"] == 1

    def hold_first_commit_and_lose_second_reply(request):
        if not (request.method == "PUT" and request.path.endswith(f"{2:020d}.json")):
            return request.forward()
        if not held.is_set():
            held.set()
            released.wait(WAIT_SECONDS)
        reply = request.forward()
        return reply if released.is_set() or not lost.acquire(blocking=False) else None

    def written_by(uri):
        make_active(spark)
        return refresh(orders.context, uri, RefreshRequest()).written

    lost = threading.Lock()
    monkeypatch.setattr(s3, "intercept", hold_first_commit_and_lose_second_reply)
    orders.append({"id": 2})
    with two_drivers(spark, orders.to, CONDITIONAL_LOG_STORE) as (one, other), ThreadPoolExecutor(1) as pool:
        delayed = pool.submit(written_by, one)
        delayed.add_done_callback(lambda _: held.set())
        try:
            assert held.wait(WAIT_SECONDS)
            orders.append({"id": 3})
            assert written_by(other) == 2
        finally:
            released.set()
        assert (delayed.result(), lost.locked()) == (0, True)
    assert sorted(row.id for row in orders.target.rows.collect()) == [1, 2, 3]
