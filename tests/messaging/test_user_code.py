"""Every kind of user code may be asynchronous, and a message that crashes or hangs it fails alone."""

import importlib
import os
import sys
from pathlib import Path

import pytest
from pyspark import TaskContext

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume import ConsumeStatus
from commitlake.pipelines.messaging.consume.operation import consume
from commitlake.pipelines.messaging.produce.operation import put_messages
from commitlake.pipelines.messaging.transaction import TransactionState
from commitlake.pipelines.messaging.transaction.operation import check_transactions
from tests.harness import START_MS
from tests.messaging.consume.test_consume import fill
from tests.messaging.produce.puts import context_of
from tests.messaging.transaction.test_checkers import committed, half

pytestmark = pytest.mark.slow

APPLICATION = """
import ctypes, os, sqlite3
from pyspark.sql import DataFrame
from commitlake import ConsumeStatus, TransactionState

DB = sqlite3.connect({path!r}, isolation_level=None, timeout=60)
DB.execute("create table if not exists calls (role, body)")

def note(role, message):
    body = message.body.decode()
    DB.execute("insert into calls values (?, ?)", (role, body))
    if "crashes " + role in body:
        os._exit(9)
    if "hangs " + role in body:
        ctypes.PyDLL(None).sleep(600)
        ctypes.PyDLL(None).sleep(600)

async def execute(message):
    note("execute", message)
    return TransactionState.COMMIT if message.body == b"paid" else TransactionState.UNKNOWN

async def check(message):
    note("check", message)
    return TransactionState.COMMIT

async def select(queues, message, last=False):
    note("select", message)
    return queues[-1] if last is not False or message.body == b"crashes match" else queues[1]

async def ship(message, dry_run=False):
    if not dry_run:
        note("ship", message)
    return ConsumeStatus.CONSUME_SUCCESS

async def ship_all(messages: DataFrame):
    return messages.selectExpr("physical_offset", "'CONSUME_SUCCESS' AS status")

class Filter:
    async def match(self, message, inverts=False):
        note("match", message)
        return not inverts

class Hook:
    async def send_message_before(self, context):
        note("before", context.message)

    async def send_message_after(self, context):
        note("after", context.message)

    async def consume_message_sent_back(self, context):
        note("sent_back", context.messages[0])
"""


@pytest.fixture
def calls(tmp_path: Path, monkeypatch):
    """Create the module `application`, and return a function that lists the bodies with which a role was called."""
    (tmp_path / "application.py").write_text(APPLICATION.format(path=str(tmp_path / "calls.db")))
    monkeypatch.syspath_prepend(str(tmp_path))
    database = importlib.import_module("application").DB
    yield lambda role: sorted(
        body for (body,) in database.execute("select body from calls where role = ?", [role])
    )
    del sys.modules["application"]


def test_transactions_and_checks_fail_alone(harness, calls):
    store, bodies = harness(), ["paid", "crashes execute", "crashes check", "hangs check", "waits"]
    put = put_messages(
        context_of(store), store.input(*map(half, bodies)), local_transaction="application:execute"
    )
    assert (put.committed, put.unknown, calls("execute")) == (1, 4, sorted(bodies))
    checked = check_transactions(
        context_of(store, START_MS + 7_000), checker={"pg": "application:check"}, check_timeout_seconds=3
    )
    assert (checked.committed, checked.errors, calls("check")) == (2, 2, sorted(bodies[1:]))
    assert committed(store) == ["paid", "crashes execute", "waits"]


def test_selectors_filters_listeners_and_hooks_fail_alone(harness, calls):
    store, hook = harness(), "application:Hook"
    shipped = ["crashes after", "crashes before", "crashes ship, crashes sent_back", "hangs ship", "plain"]
    stored = sorted([*shipped, "crashes match"])
    rows = store.input(*({"topic": "T", "body": body} for body in [*stored, "crashes select"]))
    put = put_messages(context_of(store), rows, selector="application:select", hook=hook, on_bad="quarantine")
    assert (put.appended, put.rejected, calls("after")) == (6, 1, stored)
    assert set(stored) <= set(calls("before"))
    store.job("dispatch", START_MS)
    result = consume(
        context_of(store),
        group="g",
        topic="T",
        listener="application:ship",
        filter="application:Filter",
        filter_type="CLASS",
        hook=hook,
        consume_timeout=0.05,
    )
    assert (result.consumed, result.sent_back, calls("ship"), calls("sent_back")) == (
        3,
        2,
        shipped,
        shipped[2:4],
    )
    assert result.errors["class filter: Python worker crashed (exit status 9)"] == 1
    assert consume(context_of(store), group="all", topic="T", listener="application:ship_all").consumed == 6


def test_listener_keeps_the_state_of_its_spark_task(harness, spark):
    store = harness()
    fill(store, "1", "2", "3")
    for group, factor in (
        ("first", 10),
        ("second", 100),
    ):  # the second run meets a process that is already running
        total, broadcast = spark.sparkContext.accumulator(0), spark.sparkContext.broadcast(factor)

        def listener(message, total=total, broadcast=broadcast):
            total.add(int(message.body) * broadcast.value + TaskContext.get().attemptNumber())
            return ConsumeStatus.CONSUME_SUCCESS

        assert consume(context_of(store), group=group, topic="T", listener=listener).consumed == 3
        assert total.value == 6 * factor


def test_checker_that_workers_cannot_load_uses_no_check(harness):
    class DiesOnWorkers:
        def __call__(self, message):
            return TransactionState.COMMIT

        def __reduce__(self):
            return os._exit, (3,)

    store = harness()
    store.put(START_MS, half("a"))
    with pytest.raises(StoreError) as raised:
        check_transactions(context_of(store, START_MS + 7_000), checker=DiesOnWorkers(), producer_group="pg")
    assert (raised.value.code, len(store.rows())) == ("USER_CODE_FAILED_ON_WORKER", 1)
