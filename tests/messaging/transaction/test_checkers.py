"""Checkers per producer group, their failures, and transactions that outlive retention."""

import time
from collections.abc import Callable
from typing import Any

import pytest

from commitlake.jobs.launch.put_options import parse_checkers
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.produce.operation import put_messages
from commitlake.pipelines.messaging.transaction import TransactionState
from commitlake.pipelines.messaging.transaction.check_failures import read_check_failures
from commitlake.pipelines.messaging.transaction.local import load_local_transaction
from commitlake.pipelines.messaging.transaction.operation import check_transactions
from commitlake.pipelines.messaging.transaction.state_source import StateSource
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.storage.log.message import message_id_of
from tests.harness import START_MS, StoreHarness
from tests.messaging.produce.puts import context_of, expire_first_segment


def half(key: str, group: str = "pg") -> dict[str, Any]:
    return {"topic": "T", "unique_key": key, "body": key, "transaction": True, "producer_group": group}


def committed(store: StoreHarness) -> list[str]:
    return [bytes(row.body).decode() for row in store.rows() if row.topic == "T"]


def test_checker_option_is_one_function_or_one_per_group() -> None:
    assert parse_checkers(["m:f"]) == "m:f"
    assert parse_checkers(["a=m:f", "b=m:g"]) == {"a": "m:f", "b": "m:g"}
    for ambiguous in (["m:f", "m:g"], ["a=m:f", "a=m:g"]):
        with pytest.raises(BadInput):
            parse_checkers(ambiguous)


@pytest.mark.slow
def test_checker_sees_only_its_producer_group(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    store.put(START_MS, *[half(group, group) for group in ("orders", "billing", "shipping", "audit")])
    checkers = {"orders": lambda _: TransactionState.COMMIT, "billing": lambda _: TransactionState.ROLLBACK}
    result = check_transactions(context_of(store, START_MS + 7_000), checker=checkers)
    assert (result.checked, result.committed, result.rolled_back) == (2, 1, 1)
    scoped = store.job(
        "check_transactions", START_MS + 8_000, "--checker", "builtins:print", "--producer-group", "audit"
    )
    assert (scoped.result["checked"], "--producer-group" in scoped.stderr) == (1, False)
    assert "never been checked: shipping." in scoped.stderr
    assert len(store.by_key("shipping")) == 1
    with_default = {"audit": lambda _: TransactionState.ROLLBACK, "*": lambda _: TransactionState.COMMIT}
    result = check_transactions(context_of(store, START_MS + 40_000), checker=with_default)
    assert (result.rolled_back, committed(store)) == (1, ["orders", "shipping"])


@pytest.mark.slow
def test_checks_without_a_group_end_nothing(harness):
    store = harness()
    store.put(START_MS, half("s", "shipping"))
    outcomes = store.input({"unique_key": "s", "state": "ROLLBACK"})

    def check_billing(message):
        return TransactionState.COMMIT if message.body == b"b" else TransactionState.ROLLBACK

    with pytest.raises(BadInput) as refusal:
        check_transactions(context_of(store, START_MS + 7_000), checker=check_billing)
    assert refusal.value.code == "CHECKER_GROUP_REQUIRED"
    for job in ("check_transactions", "run_cycle"):
        for source in (("--checker", "builtins:print"), ("--outcomes", outcomes)):
            run = store.job(job, START_MS + 20_000, *source, exit_status=2)
            assert run.result["error_code"] == "CHECKER_GROUP_REQUIRED"
    named = check_transactions(context_of(store, START_MS + 20_000), checker={"billing": check_billing})
    assert (named.checked, len(store.rows())) == (0, 1)
    every = store.job("check_transactions", START_MS + 20_000, "--checker", "*=builtins:print")
    assert every.result["checked"] == 1


@pytest.mark.slow
def test_outcomes_leave_other_groups_alone(harness):
    store = harness(transactionCheckMax="0")
    store.put(START_MS, half("shared", "billing"), half("shared", "shipping"), half("other", "shipping"))
    outcomes = store.input(*({"unique_key": key, "state": "COMMIT"} for key in ("shared", "other")))
    check_transactions(context_of(store, START_MS + 7_000), outcomes=outcomes, producer_group="billing")
    assert committed(store) == ["shared"]
    assert [row.producer_group for row in store.store.half_messages.collect()] == ["shipping"] * 2
    check_transactions(context_of(store, START_MS + 20_000), outcomes=outcomes, producer_group="*")
    assert committed(store) == ["shared", "shared", "other"]


@pytest.mark.slow
def test_failing_checker_backs_off_and_discards_nothing(harness):
    store = harness(transactionCheckMax="1")
    store.put(START_MS, {**half("paid"), "born_timestamp": START_MS - 100 * 3_600_000})

    def broken(_):
        raise ConnectionError("database is down")

    def check(second, checker=broken):
        return check_transactions(context_of(store, START_MS + second * 1_000), checker={"pg": checker})

    def failing():
        return take_readings(store.store.snapshot(), START_MS).failing_checks

    assert [check(second).errors for second in (7, 37, 96, 97, 480)] == [1, 1, 0, 1, 1]
    assert (len(store.rows()), failing()) == (1, [("pg", 1)])
    assert check(720, lambda _: TransactionState.COMMIT).committed == 1
    assert [row.purpose for row in store.rows()] == [None, "commit", "commit"]
    assert (committed(store), read_check_failures(store.store.snapshot())) == (["paid"], {})
    store.assert_log_invariants()


@pytest.mark.slow
def test_commit_is_applied_although_another_check_overtakes_it(harness, monkeypatch):
    store, answers = harness(), StateSource.answers
    store.put(START_MS, half("paid"))

    def overtaken(*arguments):
        monkeypatch.setattr(StateSource, "answers", answers)
        assert (
            check_transactions(context_of(store, START_MS + 7_000), checker={"pg": lambda _: None}).unknown
            == 1
        )
        return answers(*arguments)

    monkeypatch.setattr(StateSource, "answers", overtaken)
    result = check_transactions(
        context_of(store, START_MS + 7_000), checker={"pg": lambda _: TransactionState.COMMIT}
    )
    assert (result.committed, [row.purpose for row in store.by_key("paid")]) == (1, [None, "check", "commit"])
    store.assert_log_invariants()


@pytest.mark.slow
def test_checker_failures_and_discards_are_reported(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness(transactionCheckMax="0")
    store.put(START_MS, *map(half, ("hangs", "raises", "mistyped", "fine")))

    def check(message: Any) -> Any:
        if message.body == b"hangs":
            time.sleep(600)
        if message.body == b"raises":
            raise ConnectionError("database is down")
        return "COMMIT" if message.body == b"mistyped" else TransactionState.COMMIT

    context, warnings = context_of(store, START_MS + 7_000), list[str]()
    monkeypatch.setattr(context, "warn", warnings.append)
    result = check_transactions(context, checker=check, producer_group="pg", check_timeout_seconds=2)
    assert (result.committed, result.unknown, result.as_dict()["errors"]) == (1, 3, 3)
    for cause in ("ConnectionError: database is down", "--check-timeout", "str COMMIT"):
        assert sum(cause in warning for warning in warnings) == 1
    run = store.job("check_transactions", START_MS + 60_000, "--checker", "pg=builtins:print")
    assert run.result["discarded"] == 3
    assert all(key in run.stderr for key in ("hangs", "raises", "mistyped"))


@pytest.mark.slow
def test_half_messages_can_be_resolved_after_retention(harness: Callable[..., StoreHarness]) -> None:
    store, later = harness(mappedFileSizeCommitLog=4096), START_MS + 101 * 3_600_000
    store.put(START_MS, *map(half, ("by-id", "by-offset", "by-check")))
    by_id, by_offset, by_check = store.rows()
    expire_first_segment(store)
    end = {"producer_group": "pg", "state": "COMMIT"}
    ends = store.input(
        {**end, "message_id": message_id_of(by_id.store_host, by_id.physical_offset)},
        {**end, "physical_offset": by_offset.physical_offset, "queue_offset": by_offset.queue_offset},
        {**end, "message_id": message_id_of("10.9.9.9:1", by_check.physical_offset)},
    )
    for expected in (2, 0):
        result = store.job("end_transactions", later, "--input", ends).result
        assert (result["committed"], result["refused"]) == (expected, 1)
    checked = check_transactions(
        context_of(store, later + 1), checker={"pg": lambda _: TransactionState.COMMIT}
    )
    assert (checked.committed, checked.discarded) == (1, 0)
    assert committed(store) == ["by-id", "by-offset", "by-check"]


@pytest.mark.slow
def test_outcomes_match_any_id_of_a_message(harness: Callable[..., StoreHarness]) -> None:
    store, keys = harness(), ["first-id", "later-id", "key", "transaction"]
    store.put(START_MS, *map(half, [*keys, "unlisted"]))
    unsure = store.input(*({"unique_key": key, "state": "UNKNOWN"} for key in keys))
    assert (
        check_transactions(context_of(store, START_MS + 7_000), outcomes=unsure, producer_group="pg").unknown
        == 5
    )
    records = store.by_key("first-id")[0], store.by_key("later-id")[1]
    outcomes = store.input(
        *[
            {"message_id": message_id_of(row.store_host, row.physical_offset), "state": "COMMIT"}
            for row in records
        ],
        {"unique_key": "key", "state": "UNKNOWN"},
        {"unique_key": "key", "state": "COMMIT"},
        {"transaction_id": "key", "state": "ROLLBACK"},
        {"transaction_id": "transaction", "state": "COMMIT"},
        {"message_id": "unlisted", "state": "COMMIT"},
    )
    result = check_transactions(context_of(store, START_MS + 40_000), outcomes=outcomes, producer_group="pg")
    assert (committed(store), result.unknown) == (keys, 1)


@pytest.mark.slow
def test_local_transaction_receives_its_argument(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    result = put_messages(
        context_of(store),
        store.input(half("a"), half("b")),
        local_transaction=lambda message, states: states[message.unique_key],
        transaction_arg={"a": TransactionState.ROLLBACK, "b": TransactionState.COMMIT},
    )
    assert (result.committed, result.rolled_back, committed(store)) == (1, 1, ["b"])


@pytest.mark.parametrize(
    ("function", "code"), [(None, "INVALID_OPTION"), ("builtins:len", "USER_CODE_INVALID")]
)
def test_unusable_transaction_argument_is_rejected(function: str | None, code: str) -> None:
    with pytest.raises(BadInput) as failure:
        load_local_transaction(function, "argument")
    assert failure.value.code == code


@pytest.mark.slow
def test_sync_master_without_a_slave_rolls_back(harness: Callable[..., StoreHarness]) -> None:
    store = harness(brokerRole="SYNC_MASTER", inSyncReplicas="2")
    result = put_messages(
        context_of(store), store.input(half("a")), local_transaction=lambda _: TransactionState.COMMIT
    )
    assert (result.send_status, result.appended, result.rolled_back) == ("SLAVE_NOT_AVAILABLE", 1, 1)
