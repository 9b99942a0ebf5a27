"""The pulls of a large backlog overlap, and still deliver each message once and in order."""

import threading

import pytest

from commitlake.pipelines.messaging.consume.push import reader
from tests.messaging.consume.test_rebalancing import group  # noqa: F401

pytestmark = pytest.mark.slow

BODIES = [f"{number:02}" for number in range(30)]


@pytest.fixture
def backlog(group, monkeypatch):  # noqa: F811
    """One queue of BODIES, which takes several pulls."""
    monkeypatch.setattr(reader, "MAX_PULL_BYTES", 1_500)
    group.put(*((0, body) for body in BODIES))
    return group


def hold_first_pull(monkeypatch, meanwhile=lambda: None):
    """Let the second pull end before the first. Returns the first offset of each pull, in the order of their ends."""
    ended, has_overtaken, collect = [], threading.Event(), reader._collect

    def held(batch):
        first = batch.ranges[0].from_offset
        if first == 0:
            has_overtaken.wait()
        found = collect(batch)
        ended.append(first)
        if not has_overtaken.is_set():
            meanwhile()
            has_overtaken.set()
        return found

    monkeypatch.setattr(reader, "_collect", held)
    return ended


def test_pull_that_overtakes_another_keeps_the_order(backlog, monkeypatch):
    ended = hold_first_pull(monkeypatch)
    result = backlog.instance("a", rebalance=False, orderly=True).poll()
    assert (ended[1], len(ended)) == (0, len(set(ended)))
    assert (backlog.calls(), result.filtered) == ([f"a {body}" for body in BODIES], 0)


def test_rewind_discards_both_running_pulls(backlog, monkeypatch):
    instance = backlog.instance("a", rebalance=False, orderly=True)
    pool = instance.consumer.delivery._pool

    def rewind():
        with pool.changed:
            pool.rewind(pool.queues["T", 0])

    ended = hold_first_pull(monkeypatch, rewind)
    result = instance.poll()
    assert ended.count(0) == 2
    assert (backlog.calls(), result.filtered) == ([f"a {body}" for body in BODIES], 0)


def test_failed_pull_loses_no_message(backlog, monkeypatch):
    instance, collect = backlog.instance("a", rebalance=False, orderly=True), reader._collect
    monkeypatch.setattr(
        reader, "_collect", lambda batch: collect(batch) if batch.ranges[0].from_offset else 1 / 0
    )
    with pytest.raises(ZeroDivisionError):
        instance.poll()
    monkeypatch.setattr(reader, "_collect", collect)
    instance.poll()
    assert backlog.calls() == [f"a {body}" for body in BODIES]


def test_limit_holds_across_pulls(backlog):
    assert backlog.instance("a", rebalance=False, max_messages=20).poll().consumed == 20
