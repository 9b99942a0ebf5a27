"""`commitlake tail`."""

import json

import pytest

from commitlake.pipelines.reading.query import tail
from commitlake.pipelines.times import parse_time
from tests.harness import B

pytestmark = pytest.mark.slow


def test_prints_the_newest_without_dispatch(commitlake, life, monkeypatch):
    monkeypatch.setattr(tail, "FIRST_WINDOW_BYTES", 200)
    scenario = life()
    scenario.put(B, *({"topic": "T", "body": f"m\n{number}"} for number in range(3)), {"topic": "Other"})
    run = commitlake("tail", "--store", scenario.store.uri, "--topic", "T", "-n", 2)
    lines = [line.split("\t") for line in run.lines]
    assert [fields[-1] for fields in lines] == [r"m\n1", r"m\n2"], run.stderr
    assert parse_time(lines[0][0], name="printed", now_ms=0, zone="Asia/Shanghai") == B


def test_follow_prints_each_new_message_once(commitlake, life, monkeypatch):
    scenario = life()
    scenario.put(B, {"topic": "T", "body": "old"})

    def poll_around_a_put(run, every, duration, poll):
        poll()
        scenario.put(B + 1, {"topic": "T", "body": "a"}, {"topic": "T", "body": "b"})
        poll()
        poll()
        raise KeyboardInterrupt

    monkeypatch.setattr("commitlake.jobs.tail.repeat", poll_around_a_put)
    run = commitlake(
        "tail", "--store", scenario.store.uri, "--topic", "T", "-n", 0, "--follow", "--output", "json"
    )
    assert [json.loads(line)["body_text"] for line in run.lines] == ["a", "b"], run.stderr
    assert (run.exit_status, run.result["found"]) == (0, 2)
