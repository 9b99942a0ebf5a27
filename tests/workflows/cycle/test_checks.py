"""A service checks transactions concurrently with its cycles, and warns of messages that would never reach a group."""

import time

import pytest

from commitlake import BadInput, Producer, Store, TransactionState
from commitlake.pipelines.engine.runtime.task_slots import has_one_slot
from commitlake.pipelines.messaging.consume.push.push_delivery import PushDelivery
from commitlake.pipelines.reading.query.queues import is_up_to_date
from commitlake.pipelines.workflows.cycle import checks, groups
from commitlake.pipelines.workflows.cycle.arguments import CycleArguments, cycle_hash
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from tests.harness import HALF
from tests.model.log import read_properties
from tests.stored import log_records
from tests.workflows.cycle.queue import Project, running

AT_ONCE = {"transactionTimeOut": "0", "transactionCheckInterval": "1"}


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path).with_groups(g={})


@pytest.fixture
def inbox(tmp_path):
    return tmp_path / "inbox"


def leave_undecided(inbox, *bodies, group="billing"):
    for body in bodies:
        Producer(inbox).send_in_transaction(
            "T", body, local_transaction=lambda _: TransactionState.UNKNOWN, producer_group=group
        )


def checker(directory):
    """Return a checker that answers with the state that a body names, but not while the file `hold` exists."""

    def check(message):
        with (directory / "checks").open("a") as calls:
            calls.write(f"{message.body.decode()} {message.properties['TRANSACTION_CHECK_TIMES']}\n")
        while (directory / "hold").exists():
            time.sleep(0.05)
        return TransactionState[message.body.decode().partition("-")[0]]

    (directory / "checks").touch()
    return {"billing": check}


def asked(directory):
    return (directory / "checks").read_text().splitlines()


def run_until(service, condition):
    while not condition():
        service.round()
        assert service.failure is None
        time.sleep(0.05)


@pytest.mark.slow
def test_slow_checker_holds_up_no_other_message(spark, new_store, project, inbox, tmp_path):
    assert not has_one_slot(spark)
    store, hold = Store(spark, new_store(**AT_ONCE).uri), tmp_path / "hold"
    hold.touch()
    leave_undecided(inbox, "COMMIT", "ROLLBACK")
    with running(
        store, project, inbox=str(inbox), checker=checker(tmp_path), check_timeout_seconds=0
    ) as service:
        try:
            run_until(service, lambda: asked(tmp_path))
            Producer(inbox).send("T", "during")
            run_until(service, lambda: project.calls("g"))
            assert (project.calls("g"), asked(tmp_path)) == (["during"], ["COMMIT 1"])
        finally:
            hold.unlink()
        run_until(service, lambda: len(project.calls("g")) == 2)
        checked = service.finish().check_transactions
    assert (project.calls("g")[1], checked.checked, checked.committed, checked.rolled_back) == (
        "COMMIT",
        2,
        1,
        1,
    )


@pytest.mark.slow
def test_committing_pass_wakes_the_service_and_is_dispatched_at_its_end(
    spark, new_store, project, inbox, tmp_path, monkeypatch
):
    store, hold, wakes = Store(spark, new_store(**AT_ONCE).uri), tmp_path / "hold", []
    monkeypatch.setattr(Schedule, "wake", lambda _: wakes.append(1))
    hold.touch()
    leave_undecided(inbox, "COMMIT")
    with running(
        store, None, inbox=str(inbox), checker=checker(tmp_path), check_timeout_seconds=0
    ) as service:
        try:
            run_until(service, lambda: asked(tmp_path))
            assert wakes == []
        finally:
            hold.unlink()
        while not wakes:
            time.sleep(0.05)
        assert service.finish().check_transactions.committed == 1
    assert is_up_to_date(store.snapshot())


@pytest.mark.slow
def test_passes_without_time_take_turns_and_use_up_no_check(
    spark, new_store, project, inbox, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(checks, "PASS_SECONDS", 0)
    store = Store(spark, new_store(**AT_ONCE, transactionCheckMax="2").uri)
    leave_undecided(inbox, "UNKNOWN", "raises", "COMMIT")
    with running(store, project, inbox=str(inbox), checker=checker(tmp_path)) as service:
        run_until(service, lambda: service.total and service.total.check_transactions.discarded == 1)
        checked = service.finish().check_transactions
    calls = asked(tmp_path)
    assert calls[:5] == ["UNKNOWN 1", "raises 1", "COMMIT 1", "UNKNOWN 2", "raises 1"]
    assert (checked.checked, checked.committed, checked.errors) == (len(calls), 1, calls.count("raises 1"))
    counted = [
        f"{bytes(row.body).decode()} {read_properties(row.properties)['TRANSACTION_CHECK_TIMES']}"
        for row in log_records(store)
        if row.topic == HALF and row.purpose
    ]
    assert counted == ["UNKNOWN 1", "UNKNOWN 2"]
    assert "Discarded 1 half message" in capsys.readouterr().err


@pytest.mark.parametrize("source", [{"checker": "builtins:print"}, {"outcomes": "outcomes.jsonl"}])
def test_service_without_a_producer_group_does_not_start(spark, new_store, source):
    store = Store(spark, new_store(**AT_ONCE).uri)
    with pytest.raises(BadInput) as refusal, running(store, None, **source):
        pass
    assert refusal.value.code == "CHECKER_GROUP_REQUIRED"


def test_services_with_the_same_named_checkers_are_interchangeable():
    def work(**checkers):
        return cycle_hash(CycleArguments(checker=checkers), 1)

    assert work(a="m:f", b="m:g") == work(b="m:g", a="m:f") != work(a="m:g", b="m:f")
    assert work(a=print) == ""


@pytest.mark.slow
def test_service_names_unread_topics_and_groups_without_a_checker(
    spark, new_store, project, inbox, monkeypatch, capsys, caplog
):
    store, passes = Store(spark, new_store(**AT_ONCE).uri), []
    warn = checks.warn_of_missing_checker
    monkeypatch.setattr(checks, "warn_of_missing_checker", lambda context: passes.append(warn(context)))
    with running(store, project, inbox=str(inbox)) as service:
        service.settle()
        Producer(inbox).send_batch([{"topic": "T", "body": "a"}, {"topic": "odrers", "body": "b"}])
        service.settle()
        assert passes == []
        leave_undecided(inbox, "c", group="forgotten")
        service.settle()
        before = len(passes)
        service.settle()
        assert len(passes) == before > 0
        service.finish()
    warnings = [line for line in capsys.readouterr().err.splitlines() if line.startswith("warning")]
    assert [
        ("odrers" in line, "forgotten" in line) for line in warnings if "waits for its topic" not in line
    ] == [
        (True, False),
        (False, True),
    ]
    caplog.clear()
    store.run_cycle(inbox=inbox)
    assert "forgotten" in caplog.text


@pytest.mark.slow
def test_checker_keeps_a_task_slot_from_the_listeners(new_store, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(groups, "listener_slots", lambda spark: 2)
    monkeypatch.setattr(PushDelivery, "start", lambda *arguments: None)
    project = Project(tmp_path).with_groups(first={}, second={})
    with running(new_store(), project, checker=checker(tmp_path)) as service:
        service.round()
        service.finish()
    assert "spark.master=local[4]" in capsys.readouterr().err
