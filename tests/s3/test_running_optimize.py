"""A purge during a real OPTIMIZE on MinIO, where no lock keeps the two apart."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from commitlake.pipelines.maintenance.maintain.compact_and_vacuum import compact_table
from commitlake.schemas import COMMITLOG
from tests.harness import START_MS

pytestmark = pytest.mark.slow


def test_optimize_commits_readable_files_after_a_purge(on_s3, s3, monkeypatch):
    for body in "ab":
        on_s3.put(START_MS, {"topic": "T", "body": body})
    is_stopped, may_continue = threading.Event(), threading.Event()

    def stop_after_the_output(request):
        reply = request.forward()
        if request.method == "PUT" and "/commitlog/segment" in request.path and ".parquet" in request.path:
            is_stopped.set()
            may_continue.wait()
        return reply

    monkeypatch.setattr(s3, "intercept", stop_after_the_output)
    with ThreadPoolExecutor(1) as pool:
        optimize = pool.submit(compact_table, on_s3.store, COMMITLOG)
        optimize.add_done_callback(lambda _: is_stopped.set())
        try:
            is_stopped.wait()
            on_s3.job("maintain", START_MS, "--purge")
        finally:
            may_continue.set()
    assert optimize.result() == 2
    assert sorted(row.body_text for row in on_s3.store.messages.collect()) == ["a", "b"]
