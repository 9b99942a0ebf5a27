"""A message whose call gets the whole job killed becomes a dead letter or stops its queue. No other message pays for it."""

import shlex
import time
from pathlib import Path

import pytest

from commitlake.pipelines.messaging.consume.push import death_watch
from commitlake.pipelines.messaging.consume.push.death_watch import DeathWatch
from tests.messaging.consume.instances import settle
from tests.messaging.consume.test_rebalancing import group, wait_until  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
def job(group, monkeypatch):  # noqa: F811
    """Starts a consumer, and kills it during its call of `huge`. Returns its warnings."""

    def run_until_killed(before_kill=lambda instance: None, rebalance=False, **options):
        instance, calls = group.instance("a", rebalance, **options), group.calls().count("a huge")
        wait_until(lambda: instance.poll(0) and group.calls().count("a huge") > calls)
        before_kill(instance)
        with monkeypatch.context() as killed:
            killed.setattr(DeathWatch, "close", lambda _: None)
            instance.kill()
        return [each for each in instance.warnings if "is called alone" in each]

    group.hold("huge")
    group.run_until_killed = run_until_killed
    return group


def records(job):
    return list(Path(job.store.uri).glob("_queue_locks/calls-*/*.json"))


def dead_letters(job):
    return [(row.tags, row.error) for row in job.store.dead_letters.collect()]


@pytest.mark.parametrize(
    ("options", "deaths"),
    [
        ({"max_reconsume_times": 1, "consume_threads": 2}, 2),
        ({"orderly": True, "rebalance": True, "max_reconsume_times": 16}, 3),
    ],
)
def test_message_is_named_by_the_third_start_and_becomes_a_dead_letter(job, options, deaths):
    job.put((0, "first"), (0, "huge"), (0, "next"))
    key = job.store.messages.where("tags = 'huge'").first().unique_key
    assert [job.run_until_killed(**options) for _ in range(2)] == [[], []]
    assert "huge" not in records(job)[0].read_text()
    for _ in range(deaths):
        assert key in job.run_until_killed(**options)[-1]
    last = job.instance("a", **{"rebalance": False, **options})
    last.poll()
    assert (job.calls().count("a huge"), job.calls()[-1], records(job)) == (2 + deaths, "a next", [])
    assert dead_letters(job) == [("huge", f"the whole job was killed during its call, {deaths} times")]


@pytest.mark.parametrize("remedy", ["call again", "dead letter"])
def test_orderly_group_without_a_limit_stops_only_that_queue(job, commitlake, remedy):
    job.put((0, "first"), (0, "huge"), (0, "next"))
    for _ in range(5):
        job.run_until_killed(orderly=True)
    job.put((1, "other"))
    job.new_calls()
    last = job.instance("a", rebalance=False, orderly=True)
    settle(last)
    error = last.consumer.delivery.held_error
    assert (error.code, last.consumer.is_stalled, dead_letters(job)) == ("QUEUE_STOPPED", True, [])
    assert [each for each in job.new_calls() if each != "a first"] == ["a other"]

    job.release()
    reset, limit = str(error).split("`")[1::2]
    assert commitlake(*shlex.split(reset if remedy == "call again" else limit)[1:]).exit_status == 0
    settle(last)
    assert (last.consumer.is_stalled, job.calls()[-1], records(job)) == (False, "a next", [])
    assert (job.new_calls(), len(dead_letters(job))) == (
        (["a huge", "a next"], 0) if remedy == "call again" else (["a next"], 1)
    )


@pytest.mark.parametrize("cause", ["SIGTERM", "reboot"])
def test_death_with_another_cause_costs_no_attempt(job, monkeypatch, cause):
    def stop(instance):
        before = len(records(job))
        instance.schedule.stop()
        wait_until(lambda: len(records(job)) < before)

    job.put((0, "huge"))
    for _ in range(2):
        job.run_until_killed(max_reconsume_times=0)
    if cause == "reboot":
        assert job.run_until_killed(max_reconsume_times=0)
        monkeypatch.setattr(death_watch, "boot_id", lambda: "another boot")
    else:
        assert job.run_until_killed(stop, max_reconsume_times=0)
    job.release()
    result = job.instance("a", rebalance=False, max_reconsume_times=0).poll()
    assert (result.consumed, result.failed, records(job)) == (1, 0, [])


def test_single_kill_isolates_nothing_and_leaves_no_record(job):
    job.put((0, "huge"), (1, "huge"))
    job.run_until_killed(consume_threads=2)
    assert records(job) == []
    calls, restarted = len(job.calls()), job.instance("a", rebalance=False, consume_threads=2)
    wait_until(lambda: restarted.poll(0) and len(job.calls()) == calls + 2)
    job.release()
    while restarted.poll() and records(job):
        time.sleep(0.05)
    assert restarted.warnings == []
