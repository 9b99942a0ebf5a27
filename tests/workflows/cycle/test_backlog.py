"""A group has a backlog from the moment that it subscribes, on every screen and in retention."""

import pytest

from commitlake import Store
from commitlake.pipelines.maintenance.retention.groups import awaited_groups, first_unread_segments
from commitlake.pipelines.messaging.consume import long_running
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from commitlake.pipelines.messaging.consume.subscriptions.stored import read_subscriptions
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.workflows import backoff
from tests.harness import START_MS
from tests.workflows.cycle.queue import Project, running

pytestmark = pytest.mark.slow

CLIENT = {"model": "broadcasting", "client_id": "a"}
# The options of each paused group in the consumers file, and the messages that await it. `old` precedes the groups.
PAUSED = {
    "first": ({}, ["new", "old"]),
    "last": ({"from": "last"}, ["new"]),
    "since": ({"from": "timestamp", "timestamp": START_MS + 1}, ["new"]),
    "early": ({"topic": "Later"}, ["later"]),
    "early_last": ({"topic": "Later", "from": "last"}, ["later"]),
    "client": (CLIENT, ["new", "old"]),
    "in_file": (CLIENT | {"offsets_file": "offsets.json", "from": "last"}, ["new"]),
}


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    return Project(tmp_path)


@pytest.fixture
def queue(spark, new_store):
    store = Store(spark, new_store().uri)
    store.create_topic("T", queues=1)
    return store


def put(queue, *messages, now_ms=None):
    """Put and dispatch triples of a topic, a queue id and a body, which is also the key."""
    rows = [(*each, each[2]) for each in messages]
    frame = queue.spark.createDataFrame(rows, "topic STRING, queue_id INT, body STRING, unique_key STRING")
    queue.put_messages(frame, dispatch=True, now_ms=now_ms)


def lags(rows):
    return dict(map(tuple, rows.groupBy("group").sum("lag").collect()))


def test_backlog_before_the_first_read_is_what_the_group_then_gets(queue, project):
    put(queue, ("T", 0, "old"), now_ms=START_MS)
    for group in PAUSED:
        queue.create_group(group, consume_enable=False)
    project.with_groups(**{group: options for group, (options, _) in PAUSED.items()})
    queue.run_cycle(consumers=project.file, maintain=False, now_ms=START_MS + 2)
    queue.create_group("skipping", from_min_enable=False)
    for group in ("subscribed", "skipping", "deleted"):
        queue.subscribe(group=group, topic="T")
    queue.delete_group("deleted")
    queue.update_topic("T", queues=2, force=True)
    put(queue, ("T", 1, "new"), ("Later", 1, "later"), now_ms=START_MS + 3)

    waiting = {group: bodies for group, (_, bodies) in PAUSED.items()} | {"subscribed": ["new", "old"]}
    expected = {group: len(bodies) for group, bodies in waiting.items()} | {"skipping": 0}
    snapshot = queue.snapshot()
    assert lags(queue.consumer_progress) == expected
    assert {group: lag for group, _, lag in take_readings(snapshot, START_MS).consumer_lag} == expected
    for group in ("first", "last", "early_last", "in_file", "skipping"):
        assert lags(queue.query("consumer-status", group=group).rows) == {group: expected[group]}
    states = queue.message_states.where("state = 'waiting'").collect()
    assert sorted((row.group, row.unique_key) for row in states) == sorted(
        (group, body) for group, bodies in waiting.items() for body in bodies
    )
    assert awaited_groups(snapshot) == expected.keys() - {"client", "in_file"}
    unread = first_unread_segments(snapshot, 0, 0)
    assert {each.group for each in unread} == waiting.keys() - {"client", "in_file"}

    for group in PAUSED:
        queue.update_group(group, consume_enable=True)
    queue.run_cycle(consumers=project.file, maintain=False, now_ms=START_MS + 4)
    assert {group: sorted(project.calls(group)) for group in PAUSED} == {
        group: waiting[group] for group in PAUSED
    }
    assert lags(queue.consumer_progress) == dict.fromkeys(expected, 0) | {"subscribed": 2}


def test_paused_run_subscribes_but_replaces_no_filter(queue, project):
    queue.create_group("g", consume_enable=False)
    for expression in ("paid", "refunded"):
        assert queue.consume(group="g", topic="T", filter=expression, listener=project.listener).paused
    assert [each.expression for each in read_subscriptions(queue.snapshot())] == ["paid"]


def test_service_does_not_recreate_a_group_that_was_deleted_in_its_pause(queue, project, monkeypatch):
    monkeypatch.setattr(long_running, "IDLE_POLL_SECONDS", 3600)
    monkeypatch.setattr(backoff, "FIRST_PAUSE_SECONDS", 3600)
    put(queue, ("T", 0, "a"))
    queue.create_group("g", consume_enable=False)
    with running(queue, project.with_groups(g={})) as service:
        service.settle()
        queue.delete_group("g")
        service.settle()
        assert (service.failure.code, project.calls("g")) == ("CONSUMER_REMOVED", [])
        service.finish()


def test_store_follows_an_offsets_file_but_does_not_move_it(queue, project, monkeypatch):
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 3600)
    file = project.directory / "offsets.json"

    def copied():
        return read_offsets(queue.snapshot(), "g", "a")["T", 0].next_offset

    with running(queue, project.with_groups(g=CLIENT | {"offsets_file": file.name})) as service:
        for body in "abc":
            put(queue, ("T", 0, body))
            service.settle()
        assert copied() < 3  # not a commit per poll
        service.finish()
    assert copied() == 3
    queue.reset_offsets(group="g", topic="T", to_offset=0)
    queue.run_cycle(consumers=project.file, maintain=False)
    assert (project.calls("g"), copied()) == (list("abc"), 3)
