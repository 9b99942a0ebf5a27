"""Mirror a real RocketMQ broker while it is writing, then cut over."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.broker_files.test_real_brokers import succeed
from tests.prerequisites import installed

pytestmark = pytest.mark.nightly


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    hosts = tmp_path / "hosts"  # replaces DNS for the broker
    hosts.write_text(f"127.0.0.1 localhost {os.uname().nodename}\n")
    java = [
        "java",
        "-Xmx512m",
        "-XX:TieredStopAtLevel=1",
        f"-Duser.home={tmp_path}",
        f"-Djdk.net.hosts.file={hosts}",
        "-cp",
        f"{installed('broker')}/*",
    ]
    command = [*java, str(Path(__file__).with_name("LiveBroker.java")), str(tmp_path / "broker")]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=tmp_path
    ) as process:
        try:
            assert "WRITING\n" in (process.stdout or ())
            yield process
        finally:
            process.kill()


def test_cutover_from_a_writing_broker_keeps_each_message_once(
    spark: SparkSession, broker: subprocess.Popen[str], tmp_path: Path
) -> None:
    store = StoreTables(spark, str(tmp_path / "store"))
    for _ in range(3):
        run = succeed("import_store", store, "--from", tmp_path / "broker", "--follow", "--quiet")
        assert (run.result["truncated_at"], run.stderr) == (None, "")
        assert run.result["messages"] > 0
        assert run.result["lag_bytes"] > 0
        assert succeed("deliver", store).result["delivered"] == 0
    output = broker.communicate("stop\n", timeout=120)[0]
    sent, committed = (int(output.rpartition(label)[2].split()[0]) for label in ("SENT ", "COMMITTED "))
    assert succeed("promote", store, "--quiet").stderr == ""
    assert [row.next_offset for row in store.consumer_offsets.where("`group` = 'reader'").collect()] == [
        committed
    ]
    succeed("deliver", store, "--now", int(time.time() * 1000) + 2_000)
    live = store.messages.where("topic = 'Live'").select("body_text", "unique_key").collect()
    assert sorted((int(body), key) for body, key in live) == [
        (number, f"key-{number}") for number in range(sent)
    ]
    succeed("validate", store, "--suite", "log", "--suite", "queues", "--suite", "caches")
