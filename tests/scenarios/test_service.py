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


KILLER = """
import os, signal
from commitlake import ConsumeStatus

def listen(message, context):
    with open(os.path.join(os.path.dirname(__file__), "attempts"), "a") as calls:
        calls.write(f"{context.group} {message.body.decode()} {message.reconsume_times}\\n")
    if (context.group, message.body) == ("g", b"huge"):
        os.killpg(os.getpgid(os.getppid()), signal.SIGKILL)  # the service that the test has started
        signal.pause()
    return ConsumeStatus.CONSUME_SUCCESS
"""


@needs_linux
@pytest.mark.slow
def test_message_that_gets_the_service_killed_becomes_a_dead_letter(spark, store, tmp_path):
    queue, options = Store(spark, store.uri), {"listener": "killer:listen", "max_reconsume_times": 1}
    (tmp_path / "killer.py").write_text(KILLER)
    project = Project(tmp_path).with_groups(g=options, innocent=options | {"max_reconsume_times": 0})
    rows = [("T", 0, body, f"key-{body}") for body in ("first", "huge", "next")]
    queue.put_messages(
        spark.createDataFrame(rows, "topic STRING, queue_id INT, body STRING, unique_key STRING")
    )
    with ExitStack() as stack:
        for start in range(1, 5):
            service = ServiceProcess(stack, queue, project, f"start{start}")
            assert service.process.wait() == -signal.SIGKILL
            assert ("group g: message key-huge is called alone" in service.log.read_text()) == (start >= 3)
        service = ServiceProcess(stack, queue, project, "last")
        attempts = tmp_path / "attempts"
        service.wait_until(lambda: {"g next 0", "innocent next 0"} <= {*attempts.read_text().splitlines()})
        service.process.terminate()
        assert service.process.wait() == 0, service.log.read_text()
    assert [
        each for each in attempts.read_text().splitlines() if each.startswith("g huge") or each[-1] != "0"
    ] == [
        *["g huge 0"] * 3,
        "g huge 1",
    ]
    assert [(row.group, row.unique_key) for row in queue.dead_letters.collect()] == [("g", "key-huge")]
