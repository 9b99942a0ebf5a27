"""User expectations: failing messages are reported, and routed to their destination once."""

from collections.abc import Callable
from typing import Any

import pytest
from pyspark.sql import functions as F

from commitlake import Store
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness
from tests.maintenance.validate import expected
from tests.maintenance.validate.test_validate import validate

EXPECTED = "tests.maintenance.validate.expected"


def content(store: StoreTables, name: str, *arguments: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    asked = ("--expectations", f"{EXPECTED}:{name}", "--topic", "orders")
    return validate(store, *asked, *arguments, exit_status=3)


@pytest.mark.nightly
def test_failing_messages_are_quarantined_once(a_copy: StoreTables) -> None:
    result, findings = content(a_copy, "columns", "--failed-to", "quarantine")
    assert (result["checked"], result["broken"], result["broken_rows"], result["quarantined"]) == (2, 1, 1, 1)
    found = findings["an order has a body"]
    assert (found["checked"], found["broken"], found["severity"]) == (20, 1, "warning")
    assert found["complaints"] == [
        "the record at byte 0 (orders 0:0) violates: an order has a body",
    ]
    assert content(a_copy, "columns", "--failed-to", "quarantine")[0]["quarantined"] == 0
    (kept,) = a_copy.rejected_messages.collect()
    assert (kept.batch_id, kept.arrival, kept.raw) == (f"{EXPECTED}:columns orders", 0, "")
    assert kept.reason == found["complaints"][0]


@pytest.mark.slow
def test_failing_messages_are_dead_lettered_once(a_copy: StoreTables) -> None:
    to_dead_letters = ("--failed-to", "dead-letter", "--group", "g", "--full")
    result, findings = content(a_copy, "suite", *to_dead_letters)
    assert findings["orders are short"]["broken"] == result["dead_lettered"] == 2
    assert findings["orders are short"]["severity"] == "critical"
    assert result["broken"] == 1
    dead = a_copy.dead_letters.orderBy("source_offset").collect()
    assert [len(row.body) for row in dead] == [540, 570]
    again, _ = content(a_copy, "suite", *to_dead_letters)
    assert (again["dead_lettered"], again["already"]) == (0, 2)


@pytest.mark.nightly
def test_failing_messages_are_retried_once(a_copy: StoreTables) -> None:
    to_retry = ("--failed-to", "retry", "--group", "g", "--full")

    def waiting() -> int:
        return a_copy.scheduled_messages.where("real_topic = '%RETRY%g'").count()

    before = waiting()
    assert content(a_copy, "suite", *to_retry)[0]["sent_back"] == 2
    assert waiting() == before + 2
    again, _ = content(a_copy, "suite", *to_retry)
    assert (again["sent_back"], again["already"]) == (0, 2)


@pytest.mark.slow
def test_new_and_failed_expectations_check_all_messages(
    a_copy: StoreTables, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = ("--expectations", f"{EXPECTED}:columns", "--topic", "orders")

    def expect(*sentences: str, broken: int) -> None:
        holds = {"it has keys": F.size("keys") > 0, "it has a body": F.length("body_text") > 0}
        monkeypatch.setattr(expected, "columns", lambda: {each: holds[each] for each in sentences})
        result, _ = validate(a_copy, *asked, exit_status=3 if broken else 0)
        assert (result["checked"], result["broken_rows"]) == (len(sentences), broken)

    expect("it has keys", broken=0)
    expect("it has keys", "it has a body", broken=1)
    expect("it has keys", "it has a body", broken=1)
    expect("it has keys", broken=0)
    kept = a_copy.validations.where("suite LIKE '%columns orders'").groupBy("from_append_seq")
    assert sorted(map(tuple, kept.agg(F.count_distinct("run_id")).collect())) == [(-1, 3), (3, 1)]


@pytest.mark.slow
def test_waiting_message_fails_before_its_delivery(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    api = Store(store.store.spark, store.store.uri)
    invoice = {"topic": "invoices", "body": '{"amount": -5}', "delay_level": 1}
    store.put(START_MS, {"topic": "invoices", "body": '{"amount": 5}'}, invoice)
    api.set_body_schema("invoices", "amount INT")

    def positive() -> dict[str, Any]:
        return {"amounts are positive": F.col("amount") > 0}

    def check(**options: Any) -> Any:
        result = api.validate(expectations=positive, topic="invoices", **options)
        assert result.failure is not None
        assert [(each.checked, each.broken) for each in result.findings] == [(2, 1)]
        return result

    assert check(failed_to="quarantine").quarantined == 1
    assert check(failed_to="dead-letter", group="g").dead_lettered == 0
    store.deliver(START_MS + 10_000)
    assert check(failed_to="quarantine").quarantined == 0
    assert check(failed_to="dead-letter", group="g").dead_lettered == 1


@pytest.mark.slow
def test_mostly_and_table_expectations_judge_the_whole_topic(a_copy: StoreTables) -> None:
    for quarantined in (2, 0):  # the second run has no new messages
        result, findings = content(a_copy, "of_a_table", "--failed-to", "quarantine")
        assert {name: (each["checked"], each["broken"]) for name, each in findings.items()} == {
            "most orders have a body": (20, 0),
            "nearly all orders are short": (20, 2),
            "there are 20 orders": (20, 0),
            "there are many orders": (20, 1),
        }
        assert findings["there are many orders"]["complaints"] == [
            "the topic violates: there are many orders (observed: 20)"
        ]
        assert result["quarantined"] == quarantined


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (("--expectations", f"{EXPECTED}:columns"), "--expectations needs --topic"),
        (("--topic", "orders"), "require --expectations"),
        (("--expectations", f"{EXPECTED}:columns", "--topic", "ordres"), "no topic 'ordres'"),
        (("--expectations", f"{EXPECTED}:nothing", "--topic", "orders"), "returned int; expected a mapping"),
        (("--expectations", f"{EXPECTED}:conditional", "--topic", "orders"), "has a row_condition"),
        (("--expectations", f"{EXPECTED}:misspelt", "--topic", "orders"), "body_txt"),
        pytest.param(
            ("--expectations", f"{EXPECTED}:of_numbers", "--topic", "orders"),
            "CAST_INVALID_INPUT",
            marks=pytest.mark.slow,
        ),
        (
            ("--expectations", f"{EXPECTED}:raising", "--topic", "orders"),
            "raising raised OSError: the schema",
        ),
        (
            ("--expectations", f"{EXPECTED}:columns", "--topic", "orders", "--failed-to", "retry"),
            "--failed-to retry needs --group",
        ),
    ],
)
def test_invalid_expectations_give_a_one_line_error(
    sound: StoreTables, arguments: tuple[str, ...], sentence: str
) -> None:
    run = run_job(["validate", "--store", sound.uri, *arguments])
    assert run.exit_status == 2, run.stderr
    assert sentence in run.stderr
