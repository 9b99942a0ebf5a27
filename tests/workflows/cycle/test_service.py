"""`run_cycle --consumers`: groups keep consuming while operators change the store."""

import shlex
import time
from functools import partial
from pathlib import Path

import pytest

from commitlake import BadInput, PartialFailureError, Producer, Store
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.messaging.consume import long_running
from commitlake.pipelines.messaging.consume.fetching import batches as fetch
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.push import buffer, buffered_reader
from commitlake.pipelines.messaging.consume.push.push_delivery import PushDelivery
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription, plan_subscribe
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.leases import read_locks
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.workflows import backoff, daily_maintenance
from commitlake.pipelines.workflows.cycle import groups
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from tests.seeded import seed
from tests.workflows.cycle.queue import Project, running
from tests.workflows.sync.test_sync import spark_jobs


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.fixture
def queue(spark, new_store, monkeypatch):
    """A store whose consumers act only when the test changes something, however slow the machine is."""
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 3600)
    monkeypatch.setattr(long_running, "IDLE_POLL_SECONDS", 3600)
    monkeypatch.setattr(groups, "POLL_SECONDS", 3600)
    monkeypatch.setattr(backoff, "FIRST_PAUSE_SECONDS", 3600)
    return Store(spark, new_store(retryDelayLevel="1h").uri)


def put(queue, *bodies, topic="T", queue_id=0):
    rows = [(topic, queue_id, body) for body in bodies]
    queue.put_messages(queue.spark.createDataFrame(rows, "topic STRING, queue_id INT, body STRING"))


def start_with(queue, *bodies, topic="T", queue_id=0):
    """Like `put`, for the first messages of a store whose service has not started."""
    rows = ({"topic": topic, "queue_id": queue_id, "body": body} for body in bodies)
    seed(queue, system_time_ms(), *rows, dispatch=False)


def offset(queue, group):
    return read_offsets(queue.snapshot(), group)["T", 0].next_offset


def held(queue):
    return sorted(queue_id for topic, queue_id in read_locks(queue.snapshot(), "g") if topic == "T")


def commits(queue):
    return len(list(Path(queue.uri).glob("*/_delta_log/*.json")))


@pytest.mark.parametrize(
    ("options", "code", "key"),
    [
        ({"listener": "missing:listen"}, "USER_CODE_NOT_FOUND", "listener"),
        ({"filter": "missing:Filter", "filter_type": "CLASS"}, "USER_CODE_NOT_FOUND", "filter"),
        ({"batch_size": 0}, "INVALID_OPTION", "batch_size"),
        ({"suspend_current_queue_time_millis": 5}, "INVALID_OPTION", "suspend_current_queue_time_millis"),
        ({"from": "timestamp"}, "CONFLICTING_OPTIONS", "from"),
        ({"read_from": "memory"}, "CONFLICTING_OPTIONS", "read_from"),
        ({"filter": "a >", "filter_type": "SQL92"}, "INVALID_FILTER", "filter"),
    ],
)
def test_invalid_group_is_refused_before_the_first_cycle(store, commitlake, project, options, code, key):
    before = commits(store)
    run = commitlake(
        "run_cycle", "--store", store.uri, "--consumers", project.with_groups(good={}, bad=options).file
    )
    assert (run.exit_status, run.result["error_code"], commits(store)) == (2, code, before)
    assert key in run.stderr.partition("group bad: ")[2]
    assert f"--{key}" not in run.stderr


@pytest.mark.slow
def test_service_delivers_once_and_then_costs_nothing(spark, queue, project, monkeypatch):
    with running(queue, project.with_groups(first={}, late={"from": "last"})) as service:
        service.settle()  # before the topic exists
        put(queue, "a")
        service.settle()
        put(queue, "b")
        service.settle()
        assert (project.calls("first"), project.calls("late")) == (["a", "b"], ["a", "b"])
        assert (offset(queue, "first"), service.failure) == (1, None)

        monkeypatch.setattr(pacing, "COMMIT_SECONDS", 0)
        service.settle()
        assert offset(queue, "first") == 2

        before = spark_jobs(spark), commits(queue)
        service.settle()
        monkeypatch.setattr(long_running, "IDLE_POLL_SECONDS", 0)
        service.job.run_round()
        service.job._steps.collect_first()
        assert (spark_jobs(spark), commits(queue)) == before
        assert service.finish().consumers["late"].consumed == 2
    assert read_locks(queue.snapshot(), "first") == {}


@pytest.mark.slow
def test_message_whose_offset_is_deferred_is_neither_cancelled_nor_replaced(queue, project, tmp_path):
    queue.create_topic("T", queues=1, unique_for="1h")
    producer = Producer(tmp_path / "inbox")
    with running(queue, project.with_groups(g={}, h={}), inbox=str(tmp_path / "inbox")) as service:
        for key in "ab":
            producer.send("T", key, unique_key=key)
            service.settle()
        assert offset(queue, "g") < 2
        producer.cancel("T", "b")
        producer.send("T", "b", unique_key="b")
        service.settle()
        drained = service.finish().inbox
    assert (drained.cancelled, drained.duplicates) == (0, 1)
    assert project.calls("g") == project.calls("h") == ["a", "b"]


@pytest.mark.slow
def test_operators_changes_take_effect_while_offsets_are_deferred(queue, project):
    start_with(queue, "a")
    with running(queue, project.with_groups(g={"max_reconsume_times": 0})) as service:

        def new_calls():
            before = len(project.calls("g"))
            service.settle()
            return project.calls("g")[before:]

        assert new_calls() == ["a"]
        put(queue, "b", "c")
        assert (new_calls(), offset(queue, "g")) == (["b", "c"], 1)
        queue.reset_offsets(group="g", topic="T", to_offset=1)  # to the committed offset
        assert new_calls() == ["b", "c"]

        queue.update_topic("T", read_queues=8, write_queues=8)
        put(queue, "fails in g", queue_id=7)
        assert (new_calls(), offset(queue, "g")) == (["fails in g"], 3)
        (project.directory / "fixed").touch()
        queue.redrive("topic = '%DLQ%g'", group_only=True)
        assert new_calls() == ["fails in g"]

        queue.subscribe(group="g", topic="T", filter="paid")
        put(queue, "untagged")
        assert new_calls() == []
        queue.unsubscribe(group="g", topic="T")
        assert (new_calls(), service.failure.code) == ([], "CONSUMER_REMOVED")
        result = service.finish().consumers["g"]
    assert (result.consumed, result.dead_lettered, result.filtered) == (6, 1, 1)
    assert not any(topic == "T" for topic, _ in read_offsets(queue.snapshot(), "g"))


@pytest.mark.slow
def test_unsubscribing_as_a_poll_starts_replays_nothing(queue, project, monkeypatch):
    start_with(queue, "a")
    with running(queue, project.with_groups(g={})) as service:
        service.settle()
        start = OffsetTracker.start

        def unsubscribe_and_start(*arguments):
            queue.unsubscribe(group="g", topic="T")
            return start(*arguments)

        monkeypatch.setattr(OffsetTracker, "start", unsubscribe_and_start)
        put(queue, "b")
        service.settle()
        assert (project.calls("g"), service.failure.code) == (["a"], "CONSUMER_REMOVED")


@pytest.mark.slow
def test_second_instance_waits_and_then_takes_over(queue, project):
    project.with_groups(shared={}, each={"model": "broadcasting", "client_id": "a"})
    start_with(queue, "a")
    with running(queue, project) as first, running(queue, project) as second:
        first.settle()
        put(queue, "b")
        first.settle()
        counts = []
        for _ in range(4):  # the deferred offsets look like a backlog
            second.job.run_round()
            while second.job._steps.uncollected:
                second.job._steps.collect_first()
            counts.append(commits(queue))
        assert len(set(counts)) == 1  # only its first poll commits, to announce the instance
        first.finish()
        put(queue, "c")
        second.settle()
        assert second.finish().consumers["shared"].consumed == 1
    assert project.calls("shared") == project.calls("each") == ["a", "b", "c"]


@pytest.mark.slow
@pytest.mark.parametrize("own_inbox", ["inbox", "other inbox"])
def test_standby_leaves_the_cycles_to_an_instance_with_the_same_inbox(queue, project, own_inbox):
    shared, own = project.directory / "inbox", project.directory / own_inbox
    start_with(queue, "a")
    project.with_groups(g={})
    with running(queue, project, inbox=shared) as first, running(queue, project, inbox=own) as standby:
        first.settle()
        standby.settle()
        Producer(own).send("T", "b")
        standby.round()
        assert (standby.total.inbox.appended, standby.job._steps.uncollected) == (int(own != shared), [])
        first.finish()
        standby.settle()
        assert (project.calls("g"), standby.finish().inbox.appended) == (["a", "b"], 1)


@pytest.mark.slow
def test_failing_group_is_paused_and_releases_its_queues(queue, project, capsys):
    (project.directory / "break-bad").touch()
    start_with(queue, "a")
    with running(queue, project.with_groups(bad={}, good={})) as service:
        service.settle()
        put(queue, "b")
        service.settle()
        assert (project.calls("bad"), project.calls("good")) == (["a"], ["a", "b"])
        assert (service.failure.code, read_locks(queue.snapshot(), "bad")) == ("LISTENER_RESULT_INVALID", {})
        successes = service.job.readings().group_successes
        assert successes["good"] > successes["bad"] == 0
        service.finish()
    assert capsys.readouterr().err.count("Group bad has failed") == 1
    assert offset(queue, "good") == 2

    # A single cycle serves the other groups too.
    put(queue, "c")
    with pytest.raises(PartialFailureError) as failure:
        queue.run_cycle(consumers=project.file)
    assert (failure.value.code, failure.value.result.consumers["good"].consumed) == (
        "LISTENER_RESULT_INVALID",
        1,
    )
    assert (project.calls("bad"), offset(queue, "bad")) == (["a", "b"], 2)  # both await their retries
    (project.directory / "break-bad").unlink()
    assert queue.run_cycle(consumers=project.file).as_dict()["consumers"]["bad"]["consumed"] == 1


@pytest.mark.slow
def test_failed_send_back_holds_only_its_queue(queue, project, monkeypatch):
    monkeypatch.setattr(buffered_reader, "SEND_BACK_SECONDS", 0)
    start_with(queue, "fails in g")
    put(queue, *"abc", queue_id=1)
    queue.change_settings({"brokerPermission": 4})
    with running(queue, project.with_groups(g={})) as service:

        def run_until(condition):
            while not condition():
                service.round()
                time.sleep(0.05)

        run_until(lambda: service.failure)
        assert service.failure.code == "SEND_BACK_NOT_PERMITTED"
        with monkeypatch.context() as later:
            later.setattr(buffered_reader, "SEND_BACK_SECONDS", 3600)
            queue.change_settings({"brokerPermission": 6})
            put(queue, "held")
            put(queue, "d", queue_id=1)
            run_until(lambda: "d" in project.calls("g"))
            assert (offset(queue, "g"), "held" in project.calls("g")) == (0, False)
        run_until(lambda: "held" in project.calls("g"))
        result = service.finish().consumers["g"]
        assert (service.failure, result.sent_back, offset(queue, "g")) == (None, 1, 2)
    assert sorted(project.calls("g")) == [*"abcd", "fails in g", "held"]


@pytest.mark.slow
@pytest.mark.parametrize("in_tasks", [False, True])
def test_failed_send_back_repeats_no_call_of_another_queue(queue, project, monkeypatch, in_tasks):
    if in_tasks:
        monkeypatch.setattr(PushDelivery, "start", lambda *_: None)  # as on a Spark cluster
    start_with(queue, "fails in g")
    put(queue, *"abc", queue_id=1)
    queue.change_settings({"brokerPermission": 4})
    for _ in range(2):
        with pytest.raises(PartialFailureError) as failure:
            queue.run_cycle(consumers=project.with_groups(g={}).file)
        assert failure.value.code == "SEND_BACK_NOT_PERMITTED"
    assert sorted(project.calls("g")) == [*"abc", "fails in g", "fails in g"]


@pytest.mark.slow
@pytest.mark.parametrize("in_tasks", [False, True])
def test_failed_send_back_repeats_no_call_of_another_topic(queue, project, monkeypatch, in_tasks):
    if in_tasks:
        monkeypatch.setattr(PushDelivery, "start", lambda *_: None)  # as on a Spark cluster
        monkeypatch.setattr(pacing.Pace, "entries", lambda *_: 2)
    start_with(queue, *"xyz", topic="A", queue_id=1)
    put(queue, "fails in g", topic="A")
    put(queue, "b", topic="B")
    for topic in "AB":
        queue.subscribe(group="g", topic=topic)
    queue.change_settings({"brokerPermission": 4})
    project.file.write_text(f'[groups.g]\nlistener = "{project.listener}"')
    for _ in range(2):
        with pytest.raises(PartialFailureError):
            queue.run_cycle(consumers=project.file)
    assert sorted(project.calls("g")) == ["b", "fails in g", "fails in g", *"xyz"]


@pytest.mark.slow
def test_stop_commits_and_releases_despite_a_long_round_and_a_slow_call(queue, project, monkeypatch, capsys):
    monkeypatch.setattr(pacing, "WIND_DOWN_SECONDS", 0)
    start_with(queue, "a")
    with running(queue, project.with_groups(g={"consume_threads": 2}, other={})) as service:
        service.settle()
        put(queue, "b")
        service.settle()
        (project.directory / "hold-g").touch()
        put(queue, "slow", queue_id=1)
        while "slow" not in project.calls("g"):
            service.round()
        assert offset(queue, "g") == offset(queue, "other") == 1
        service.job._cycle.schedule.stop()
        # The thread of the rounds does nothing meanwhile.
        while held(queue) != [1] or read_locks(queue.snapshot(), "other"):
            time.sleep(0.1)
        assert offset(queue, "g") == offset(queue, "other") == 2
        (project.directory / "hold-g").unlink()
        assert service.finish().consumers["g"].consumed == 3
    assert capsys.readouterr().err.count("group g: stopping; waiting for calls") == 1
    assert (read_locks(queue.snapshot(), "g"), read_offsets(queue.snapshot(), "g")["T", 1].next_offset) == (
        {},
        1,
    )


@pytest.mark.slow
def test_listeners_in_tasks_consume_a_backlog_in_polls(queue, project, monkeypatch):
    monkeypatch.setattr(PushDelivery, "start", lambda *_: None)  # as on a Spark cluster
    monkeypatch.setattr(groups, "POLL_SECONDS", 0)
    monkeypatch.setattr(pacing, "FIRST_ENTRIES", 2)
    start_with(queue, *"abcde")
    with running(queue, project.with_groups(one={}, other={})) as service:
        service.settle()
        service.finish()
    # The tests' session has a slot for one listener.
    polls = [line.split('"')[1] for line in (project.directory / "calls").read_text().splitlines()]
    assert polls == ["one", "one", "other", "other"] * 2 + ["one", "other"]
    assert project.calls("one") == project.calls("other") == list("abcde")


@pytest.mark.slow
def test_backlog_is_pulled_in_bounded_parts_and_keeps_its_order(queue, project, monkeypatch):
    for module, name, value in (
        (buffer, "MIN_MESSAGES", 20),
        (buffer, "BUFFERED_SECONDS", 0),
        (fetch, "BLOCK_ENTRIES", 3),
        (buffered_reader, "BLOCK_ENTRIES", 3),
        (buffered_reader, "_MIN_BLOCKS", 1),
        (buffered_reader, "_TASK_BYTES", 100),
    ):
        monkeypatch.setattr(module, name, value)
    pulled, split = [], buffered_reader._by_queue
    monkeypatch.setattr(
        buffered_reader, "_by_queue", lambda rows: pulled.append(rows.num_rows) or split(rows)
    )
    bodies = [str(number) for number in range(90)]
    start_with(queue, *bodies)
    assert queue.run_cycle(consumers=project.with_groups(g={}).file).consumers["g"].filtered == 0
    assert (project.calls("g"), offset(queue, "g"), max(pulled), sum(pulled)) == (bodies, 90, 20, 90)


@pytest.mark.slow
def test_limit_is_a_rate_and_lost_queues_are_released(queue, project, monkeypatch):
    start_with(queue, *"abc", queue_id=2)
    monkeypatch.setattr(Schedule, "interval_start", lambda _: began)
    began, limited = time.monotonic(), {"max_messages": 2, "clients": ["a", "b"], "client_id": "b"}
    with running(queue, project.with_groups(g=limited)) as service:
        service.settle()
        assert (project.calls("g"), held(queue)) == (["a", "b"], [2, 3])
        queue.update_topic("T", queues=8)
        began = time.monotonic()
        service.settle()
        assert (project.calls("g"), held(queue)) == (["a", "b"], [4, 5, 6, 7])
        service.finish()


@pytest.mark.slow
def test_group_warns_only_of_a_topic_that_the_first_cycle_does_not_create(queue, commitlake, project):
    inbox = project.directory / "inbox"
    Producer(inbox).send("T", "first")
    project.with_groups(served={"from": "last"}, waiting={"topic": "Other"})
    run = commitlake("run_cycle", "--store", queue.uri, "--inbox", inbox, "--consumers", project.file)
    assert project.calls("served") == ["first"]
    assert [run.stderr.count(f"Group {group} waits") for group in ("served", "waiting")] == [0, 1]


@pytest.mark.slow
def test_single_cycles_skip_nothing_of_an_awaited_topic(queue, project):
    in_file = {"model": "broadcasting", "client_id": "a", "offsets_file": "offsets.json"}
    project.with_groups(g={"from": "last"}, each={"from": "last", **in_file})
    queue.run_cycle(consumers=project.file)
    assert queue.validate().broken == 0
    put(queue, "first", queue_id=2)
    put(queue, "second")
    queue.run_cycle(consumers=project.file)
    assert sorted(project.calls("g")) == sorted(project.calls("each")) == ["first", "second"]

    queue.run_cycle(consumers=project.with_groups(late={"from": "last"}).file)
    assert project.calls("late") == []


@pytest.mark.slow
def test_filter_deleted_from_the_file_ends_but_one_from_subscribe_stays(queue, commitlake, project):
    start_with(queue, "before")
    command = "run_cycle", "--store", queue.uri, "--consumers", project.file
    queue.subscribe(group="subscribed", topic="T", filter="paid")
    # Stored without a note of who has set it, as by release 0.9.0.
    for name in ("upgraded", "unknown"):
        earlier = Subscription(name, "T", expression="paid")
        commit(queue.snapshot().store, partial(plan_subscribe, subscription=earlier))
    paid = {"filter": "paid"}
    project.with_groups(own=paid, subscribed=paid, upgraded=paid)
    assert "stored" not in commitlake(*command).stderr
    put(queue, "after")
    project.with_groups(own={}, subscribed={}, upgraded={}, unknown={})
    (warning,) = [line for line in commitlake(*command).stderr.splitlines() if "stored TAG filter" in line]
    calls = [project.calls(name) for name in ("own", "upgraded", "subscribed", "unknown")]
    assert (calls, "Group unknown" in warning) == ([["after"], ["after"], [], []], True)


@pytest.mark.slow
def test_command_without_a_filter_does_not_remove_the_files_filter(queue, commitlake, project, monkeypatch):
    monkeypatch.syspath_prepend(project.directory)
    queue.create_topic("T")
    queue.run_cycle(consumers=project.with_groups(g={"filter": "paid"}).file)
    for tag in ("paid", "unpaid"):
        queue.send("T", tag, tags=tag)
    queue.dispatch()
    group = ("--store", queue.uri, "--group", "g", "--topic", "T")
    consume = ("consume", *group, "--listener", project.listener)
    for command in (consume, (*consume, "--every", 1), ("subscribe", *group)):
        refused = commitlake(*command)
        assert (refused.exit_status, refused.result["error_code"]) == (2, "FILTER_REQUIRED")
    keep, remove = (shlex.split(each) for each in refused.stderr.split("`")[1:4:2])
    kept = commitlake(*consume, *keep)
    assert (kept.exit_status, project.calls("g")) == (0, ["paid"]), kept.stderr
    assert commitlake(*consume).result["error_code"] == "FILTER_REQUIRED"
    for tag, options in (("first", remove), ("second", ())):
        queue.send("T", tag, tags=tag)
        queue.dispatch()
        commitlake(*consume, *options)
    assert project.calls("g") == ["paid", "first", "second"]


@pytest.mark.slow
def test_mistyped_tag_stops_only_its_group(queue, project):
    queue.send("T", "body", tags="paid")
    with running(queue, project.with_groups(typo={"filter": "Paid"}, g={"filter": "paid"})) as service:
        service.settle()
        successes = service.job.readings().group_successes
        assert (service.failure.code, successes["typo"], successes["g"] > 0) == ("TAG_NOT_FOUND", 0, True)
        service.finish()
    assert (project.calls("g"), read_offsets(queue.snapshot(), "typo")) == (["body"], {})


@pytest.mark.slow
def test_single_cycle_reports_an_invalid_input_after_its_groups_have_finished(queue, project):
    start_with(queue, "a")
    (project.directory / "bad.jsonl").write_text('{"body": "without a topic"}\n')
    with pytest.raises(BadInput):
        queue.run_cycle(project.directory / "bad.jsonl", consumers=project.with_groups(g={}).file)
    assert (project.calls("g"), offset(queue, "g")) == (["a"], 1)


@pytest.mark.slow
def test_inbox_that_cannot_be_put_holds_up_no_group(queue, project):
    inbox = project.directory / "inbox"
    start_with(queue, "stored")
    Producer(inbox).send("T", "waiting")
    queue.change_settings({"brokerRole": "SYNC_MASTER", "inSyncReplicas": 2, "minInSyncReplicas": 2})
    with running(queue, project.with_groups(g={}), inbox=str(inbox)) as service:
        service.settle()
        assert (project.calls("g"), service.failure.code) == (["stored"], "IN_SYNC_REPLICAS_NOT_ENOUGH")
        queue.change_settings({"brokerRole": "ASYNC_MASTER"})
        service.settle()
        assert (project.calls("g"), service.failure) == (["stored", "waiting"], None)
        assert service.finish().inbox.appended == 1


@pytest.mark.slow
def test_maintenance_runs_once_when_it_is_due(harness, monkeypatch):
    store, runs = harness(deleteWhen="04", timeZone="UTC"), []
    at_four = 20_000 * 86_400_000 + 4 * 3_600_000
    store.put(at_four - 1, {"topic": "T"})
    monkeypatch.setattr(
        daily_maintenance, "maintain_as_scheduled", lambda _: runs.append(1) or MaintainResult(0, 0, 7, 0)
    )
    results = [
        store.job("run_cycle", at_four + hours * 3_600_000, "--maintain").result for hours in (2, 3, 24)
    ]
    assert [each.get("maintain", {}).get("files_compacted") for each in results] == [7, None, 7]
    assert len(runs) == 2


def test_library_maintains_with_the_settings_for_large_data(queue, monkeypatch):
    name, used = "spark.sql.shuffle.partitions", []
    monkeypatch.setattr(daily_maintenance, "is_maintenance_due", lambda *_: True)
    monkeypatch.setattr(
        daily_maintenance,
        "maintain_as_scheduled",
        lambda run: used.append(run.spark.conf.get(name)) or MaintainResult(0, 0, 0, 0),
    )
    queue.run_cycle(maintain=True)
    assert used == [queue.spark.conf.get(name)] != ["1"]
