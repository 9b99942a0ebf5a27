"""`commitlake tail`."""

import json

import pytest

from commitlake.pipelines.reading.query import tail
from commitlake.pipelines.times import parse_time
from tests.harness import START_MS

pytestmark = pytest.mark.slow


def test_prints_the_newest_without_dispatch(commitlake, harness, monkeypatch):
    monkeypatch.setattr(tail, "FIRST_WINDOW_BYTES", 200)
    scenario = harness()
    scenario.put(
        START_MS, *({"topic": "T", "body": f"m\n{number}"} for number in range(3)), {"topic": "Other"}
    )
    run = commitlake("tail", "--store", scenario.store.uri, "--topic", "T", "-n", 2)
    lines = [line.split("\t") for line in run.lines]
    assert [fields[-1] for fields in lines] == [r"m\n1", r"m\n2"], run.stderr
    assert parse_time(lines[0][0], name="printed", now_ms=0, zone="Asia/Shanghai") == START_MS


def test_follow_prints_each_new_message_once(commitlake, harness, monkeypatch):
    scenario = harness()
    scenario.put(START_MS, {"topic": "T", "body": "old"})

    def poll_around_a_put(_, run, poll):
        poll()
        scenario.put(START_MS + 1, {"topic": "T", "body": "a"}, {"topic": "T", "body": "b"})
        poll()
        poll()
        raise KeyboardInterrupt

    monkeypatch.setattr(
        "commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat", poll_around_a_put
    )
    run = commitlake(
        "tail", "--store", scenario.store.uri, "--topic", "T", "-n", 0, "--follow", "--output", "json"
    )
    assert [json.loads(line)["body_text"] for line in run.lines] == ["a", "b"], run.stderr
    assert (run.exit_status, run.result["found"]) == (0, 2)
