"""The queue service as users run it: slow groups, a kill with a second instance standing by, and SIGTERM."""

import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack, suppress

import pytest

from commitlake import Producer, Store
from commitlake.pipelines.engine.runtime.profiles import LOCAL_PROFILE
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from tests.prerequisites import needs_linux
from tests.workflows.cycle.queue import Project


class ServiceProcess:
    def __init__(self, stack, queue, project, name, *options):
        self.out, self.log = project.directory / f"{name}.out", project.directory / f"{name}.log"
        command = [
            "run_cycle",
            "--store",
            queue.uri,
            "--every",
            "0.5",
            "--consumers",
            str(project.file),
            *options,
        ]
        command += ["--inbox", str(project.directory / "inbox"), "--maintain"]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "commitlake", *command],
            stdout=stack.enter_context(self.out.open("w")),
            stderr=stack.enter_context(self.log.open("w")),
            start_new_session=True,
            env=os.environ | {"COMMITLAKE_SPARK_CONF": str(LOCAL_PROFILE)},
        )
        stack.callback(self.kill)

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def wait_until(self, condition):
        while not (found := condition()):
            assert self.process.poll() is None, self.log.read_text()
            time.sleep(0.05)
        return found

    def gauges(self, name):
        url = self.wait_until(lambda: re.search(r"http://127\.0\.0\.1:\d+/metrics", self.log.read_text()))[0]
        with urllib.request.urlopen(url) as response:
            found = re.findall(rf'commitlake_{name}{{.*group="(\w+)".*}} (\S+)', response.read().decode())
        return {group: float(value) for group, value in found}


@needs_linux
@pytest.mark.slow
def test_slow_groups_and_a_kill_hold_up_and_lose_nothing(spark, store, tmp_path):
    queue, slow = Store(spark, store.uri), ["slow0", "slow1", "slow2"]
    project = Project(tmp_path).with_groups(**{group: {} for group in slow}, quick={})
    for group in slow:
        (tmp_path / f"hold-{group}").touch()
    producer = Producer(tmp_path / "inbox")
    producer.send("T", "first")
    with ExitStack() as stack:
        first = ServiceProcess(stack, queue, project, "first")
        first.wait_until(lambda: all(map(project.calls, slow)))
        second = ServiceProcess(stack, queue, project, "second", "--metrics-port", "0")
        producer.send("T", "delayed", delay="1s")
        first.wait_until(lambda: "delayed" in project.calls("quick"))
        second.wait_until(lambda: "group slow0: Skipping queue" in second.log.read_text())
        assert [*map(project.calls, slow)] == [["first"]] * 3
        assert second.wait_until(lambda: second.gauges("consumer_last_success_timestamp_seconds")).keys() == {
            *slow,
            "quick",
        }

        first.kill()
        second.wait_until(lambda: all(len(project.calls(group)) == 2 for group in slow))
        second.process.terminate()
        time.sleep(0.5)
        assert second.process.poll() is None, "its calls are still running"
        for group in slow:
            (tmp_path / f"hold-{group}").unlink()
        assert second.process.wait() == 0, second.log.read_text()
    result = json.loads(second.out.read_text())
    for group in slow:
        offsets = read_offsets(queue.snapshot(), group)
        assert sorted(project.calls(group)) == ["delayed", "first", "first"]
        assert (
            result["consumers"][group]["consumed"],
            sum(each.next_offset for each in offsets.values()),
        ) == (2, 2)
    assert queue.messages.where("topic = 'T'").count() == 2
