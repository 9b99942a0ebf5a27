"""A message whose call gets the whole job killed ends as a dead letter, and no other message pays for it."""

import time
from pathlib import Path

import pytest

from commitlake.pipelines.messaging.consume.push import death_watch
from commitlake.pipelines.messaging.consume.push.death_watch import DeathWatch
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
    [({"max_reconsume_times": 1, "consume_threads": 2}, 2), ({"orderly": True, "rebalance": True}, 3)],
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
