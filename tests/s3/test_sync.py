"""`sync` with its store and lake on MinIO, through a kill."""

import os
import signal

import pytest
from pyarrow import fs

from tests.brokers.conftest import cluster
from tests.conftest import TEST_SETTINGS_FILE
from tests.scenarios.processes import end, start
from tests.workflows.sync.shop import ORDERS, Shop

__all__ = ["cluster"]


@pytest.mark.nightly
def test_tables_equal_their_sources_after_a_kill(
    on_s3, s3, bucket, cluster, commitlake, tmp_path, monkeypatch
):
    shop, store = Shop(cluster), on_s3.store
    arguments = ("sync", "--store", store.uri, "--namesrv", cluster.address, "--to", f"s3a://{bucket}/lake")

    def sync_and_download(name):
        run = commitlake(*arguments)
        assert run.exit_status == 0, run.stderr
        (copy := tmp_path / name).mkdir()
        fs.copy_files(f"{bucket}/lake", str(copy), source_filesystem=s3.direct, use_threads=False)
        assert shop.differences(copy) == []
        return len(list((copy / ORDERS).glob("deletion_vector_*")))

    def kill_once_vectors_are_committed(request):
        """The feed's table then has the round, but its position does not."""
        reply = request.forward()
        if request.method == "PUT" and f"/{ORDERS}/" in request.path:
            written.append(request.path)
            if request.path.endswith(".json") and any("deletion_vector_" in path for path in written):
                os.killpg(process.pid, signal.SIGKILL)
                return None
        return reply

    sync_and_download("created")
    shop.work()
    assert sync_and_download("rewritten") == 0

    shop.work()
    written = []
    with monkeypatch.context() as patch:
        profile = s3.write_profile(tmp_path / "minio.conf", TEST_SETTINGS_FILE)
        patch.setenv("COMMITLAKE_SPARK_CONF", str(profile))
        patch.setattr(s3, "intercept", kill_once_vectors_are_committed)
        process = start(*arguments, "--deletion-vectors", "--every", 1, "--for", 1)
        status, output = end(process)
    assert status == -signal.SIGKILL, output

    shop.work()
    assert sync_and_download("marked") == 2
    assert store.commitlog.count() == sum(map(len, cluster.a.queues.values()))
