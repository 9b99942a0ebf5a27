"""Failures that stay on the executors give the same log, reasons and reports as those that pass through the driver."""

import json
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake import RetryLater
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.messaging.consume import ConsumeStatus
from commitlake.pipelines.messaging.consume.listeners import task_results
from commitlake.pipelines.messaging.consume.operation import consume
from commitlake.pipelines.messaging.inputs import requests
from commitlake.pipelines.messaging.retry import operation, send_back_plan
from commitlake.pipelines.messaging.retry.operation import send_back
from commitlake.pipelines.messaging.retry.send_back import REQUEST_COLUMNS
from commitlake.pipelines.storage.log import backlog
from tests.harness import START_MS, StoreHarness, raw
from tests.messaging.consume.test_consume import fill, offsets
from tests.messaging.consume.test_permissions import with_messages
from tests.stored import table_rows

pytestmark = pytest.mark.slow

BODIES = ["ok", "raises", "later", "later -1", "later 2", "silent", "later", "raises"]


@pytest.fixture
def as_many(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function after which any number of failures or requests is too large for the driver."""

    def lower(append_rows: int | None = None) -> None:
        monkeypatch.setattr(task_results, "FEW_COPIES", 0)
        monkeypatch.setattr(task_results, "RETURNED_FAILURES_BYTES", 0)
        monkeypatch.setattr(send_back_plan, "FEW_COPIES", 0)
        monkeypatch.setattr(requests, "SMALL_ROWS", 1)
        monkeypatch.setattr(
            operation, "plan_send_back", partial(send_back_plan.plan_send_back, limit=append_rows)
        )

    return lower


def context_of(store: StoreHarness) -> Run:
    return Run("consume", store.store.uri, START_MS, quiet=True)


def run(store: StoreHarness, listener: Any, **options: Any) -> dict[str, Any]:
    return consume(context_of(store), group="g", topic="T", listener=listener, **options).as_dict()


def stored(store: StoreHarness) -> tuple[list[Any], list[Any]]:
    """Return the log without its appends' names, and the reasons."""
    assert not list(Path(store.store.uri).glob("_staging/*"))
    log = [row.asDict() | {"append_id": None, "append_seq": None} for row in store.rows()]
    return log, sorted(map(tuple, table_rows(store.store, "failures")))


def by_body() -> Callable[..., Any]:
    def listen(message, context):
        word, _, level = message.body.decode().partition(" ")
        if word == "raises":
            raise ValueError("no idea")
        context.delay_level_when_next_consume = int(level or 0)
        return {"ok": ConsumeStatus.CONSUME_SUCCESS, "later": ConsumeStatus.RECONSUME_LATER}.get(word)

    return listen


def as_table(messages: DataFrame) -> DataFrame:
    text = F.col("body_text")
    return messages.where(text != "silent").select(
        "physical_offset",
        F.when(text == "ok", "CONSUME_SUCCESS").otherwise("RECONSUME_LATER").alias("status"),
        F.get(F.split(text, " "), 1).cast("int").alias("delay_level"),
        F.when(text == "raises", "no idea").alias("error"),
    )


def noting_hook(path: Path) -> Any:
    class Hook:
        def consume_message_sent_back(self, context):
            with path.open("a") as file:
                file.write(
                    json.dumps([context.messages[0].physical_offset, context.status, context.error]) + "\n"
                )

    return Hook()


def lines(path: Path) -> list[str]:
    return sorted(path.read_text().splitlines())


def test_failures_of_tasks(harness, as_many, capsys):
    few = harness()
    fill(few, *BODIES)
    many = few.copied("many")
    expected = run(few, by_body(), retry_delays="7s,9s", hook=noting_hook(few.directory / "hook"))
    capsys.readouterr()
    as_many()
    assert run(many, by_body(), retry_delays="7s,9s", hook=noting_hook(many.directory / "hook")) == expected
    logged = capsys.readouterr().err
    assert (expected["sent_back"], expected["dead_lettered"], len(expected["errors"])) == (6, 1, 2)
    assert (stored(many), offsets(many)) == (stored(few), offsets(few))
    assert lines(many.directory / "hook") == lines(few.directory / "hook")
    assert [logged.count(text) for text in ("due in 7 s", "now a dead letter", "Traceback")] == [5, 1, 1]


def test_failures_of_a_dataframe_listener(harness, as_many):
    few = harness()
    fill(few, *BODIES)
    many = few.copied("many")
    expected = run(few, as_table)
    as_many()
    assert run(many, as_table) == expected
    assert (expected["sent_back"], expected["dead_lettered"]) == (6, 1)
    assert (stored(many), offsets(many)) == (stored(few), offsets(few))


def test_other_results_of_a_dataframe_listener(harness, as_many):
    def unknown(messages: DataFrame):
        return messages.select("physical_offset", F.lit("FINE").alias("status"))

    def accepts(messages: DataFrame):
        return messages.select("physical_offset", F.lit("SUCCESS").alias("status"))

    def repeats(messages: DataFrame):
        return accepts(messages).withColumn("physical_offset", F.lit(0))

    def holds(messages: DataFrame):
        raise RetryLater("1s")

    store = harness()
    fill(store, *"abcd")
    as_many()
    for listener, found in ((unknown, "'FINE'"), (repeats, "4 rows")):
        with pytest.raises(StoreError, match=found) as raised:
            run(store, listener)
        assert raised.value.code == "LISTENER_RESULT_INVALID"
    assert run(store, holds)["held_until_ms"] == START_MS + 1_000
    later = Run("consume", store.store.uri, START_MS + 1_000, quiet=True)
    result = consume(later, group="g", topic="T", listener=accepts)
    assert (result.consumed, result.filtered, offsets(store)["T", 1], stored(store)[1]) == (4, 0, 2, [])


def test_staged_failures_are_traced(harness, as_many):
    store = with_messages(harness(traceTopicEnable="true"), "ok", "raises", "later")
    as_many()
    run(store, by_body(), trace=True)
    bodies = b"".join(row.body for row in store.rows() if row.topic == "RMQ_SYS_TRACE_TOPIC").decode()
    after = [entry.split("\x01") for entry in bodies.split("\x02") if entry.startswith("SubAfter")]
    assert sorted((fields[4], fields[6]) for fields in after) == [
        ("false", "2"),
        ("false", "4"),
        ("true", "0"),
    ]


def test_broadcasting_client_drops_its_failures(harness, as_many):
    store = harness()
    fill(store, *BODIES)
    as_many()
    result = run(store, by_body(), model="broadcasting", client_id="a")
    assert (result["consumed"], result["failed"], result["errors"]["ValueError: no idea"]) == (1, 7, 2)
    assert (
        [row.outcome for row in table_rows(store.store, "failures")]
        == ["dropped"] * result["dropped"]
        == ["dropped"] * 7
    )


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost files", "refused send-back"])
def test_offsets_never_pass_unsent_failures(harness, as_many, monkeypatch, is_lost):
    store = with_messages(harness(brokerPermission="6" if is_lost else "4"), "ok 1", "later", "ok 2")
    as_many()
    stage = task_results.BatchStaging.stage
    if is_lost:
        monkeypatch.setattr(task_results.BatchStaging, "stage", lambda *given: stage(*given).limit(0))
    with pytest.raises(StoreError) as raised:
        run(store, by_body())
    expected = ("STAGED_FAILURES_LOST", 0) if is_lost else ("SEND_BACK_NOT_PERMITTED", 1)
    assert (raised.value.code, offsets(store).get(("T", 0), 0)) == expected
    assert not list(Path(store.store.uri).glob("_staging/*"))


def test_reset_discards_the_staged_retries(harness, as_many, monkeypatch):
    store = harness()
    fill(store, "ok", "ok")
    run(store, by_body())
    fill(store, "later", "later")
    as_many()
    count, resets = backlog._count, []

    def reset_first(*arguments):
        if not resets:
            resets.append(
                store.job("reset_offsets", START_MS, "--group", "g", "--topic", "T", "--to-timestamp", "0")
            )
        return count(*arguments)

    monkeypatch.setattr(backlog, "_count", reset_first)
    result = run(store, by_body())
    assert (result["failed"], result["sent_back"], len(store.rows()), len(resets)) == (2, 0, 4, 1)


def requested(store: StoreHarness) -> list[str]:
    """Append messages, one of them too large to retry, and write requests in another order than the log's."""
    rows = store.append(
        *[{"reconsume_times": n % 2 * 16} for n in range(5)], {"properties": raw(A="x" * 32_750)}
    )
    asked = [{"physical_offset": row.physical_offset, "error": f"e{n}"} for n, row in enumerate(rows)]
    repeat = {"physical_offset": rows[4].physical_offset, "delay_level": -1}
    return [
        str(store.input(asked[4], asked[1])),
        str(store.input(repeat, asked[5], asked[3], asked[0], asked[2])),
    ]


@pytest.mark.parametrize("retry_queues", [1, 0])
def test_requests(harness, as_many, retry_queues):
    few = harness()
    few.job("topics", START_MS, "create-group", "g", "--retry-queues", retry_queues)
    paths = requested(few)
    many = few.copied("many")
    expected = send_back(context_of(few), paths, group="g").as_dict()
    as_many(append_rows=3)
    assert send_back(context_of(many), paths, group="g").as_dict() == expected
    assert list(expected.values())[:4] == ([3, 3, 0, 1] if retry_queues else [0, 0, 6, 0])
    assert stored(many) == stored(few)
    assert send_back(context_of(many), paths, group="g").already == 6 * retry_queues
    assert stored(many) == stored(few)


def test_reasons_are_stored_once_and_before_the_retries(harness, as_many, monkeypatch):
    store = harness()
    paths = requested(store)
    as_many()
    plan = operation.plan_send_back

    def without_append(*arguments):
        planned = plan(*arguments)
        return replace(planned, writes=planned.writes[:1])

    with monkeypatch.context() as patches:
        patches.setattr(operation, "plan_send_back", without_append)
        send_back(context_of(store), paths, group="g")
    log, reasons = stored(store)
    assert (len(log), len(reasons)) == (6, 6)
    assert send_back(context_of(store), paths, group="g").sent_back == 3
    assert (len(store.rows()), stored(store)[1]) == (11, reasons)


def test_many_requests_keep_their_order_and_are_validated(spark, as_many, tmp_path):
    source = spark.range(0, 6, 1, 3).select((9 - F.col("id")).alias("physical_offset"))
    few = requests.read_requests(spark, source, REQUEST_COLUMNS)
    as_many()
    many = requests.read_requests(spark, source, REQUEST_COLUMNS)
    assert (few.isLocal(), many.isLocal(), sorted(many.collect())) == (True, False, few.collect())
    (tmp_path / "a.csv").write_text("physical_offset\n1\nx\n2\ny\n")
    with pytest.raises(BadInput, match=r"(?s)x.*y") as raised:
        requests.read_requests(spark, os.fspath(tmp_path), REQUEST_COLUMNS)
    assert raised.value.code == "INVALID_REQUESTS"
