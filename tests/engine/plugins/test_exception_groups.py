"""The members of a group of exceptions count and are named, wherever user code raises one."""

import asyncio
import errno
from types import SimpleNamespace

import pyarrow as pa
import pytest

from commitlake import BadInput, RetryLater
from commitlake.api import local_transactions
from commitlake.pipelines.engine.plugins.call_runner import CallFailure
from commitlake.pipelines.engine.plugins.names import describe_exception, import_advice, resolve
from commitlake.pipelines.messaging.consume.listeners.failure_log import FailureLog
from commitlake.pipelines.messaging.consume.listeners.holds import RequestedHold, requested_hold
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.reading.filter import class_filters
from commitlake.pipelines.storage.rocketmq.decompression import BodyTooLarge
from tests.engine.plugins.test_isolation import call_each, own_process  # noqa: F401
from tests.messaging.consume.test_listener_task import OK, deliver, failed

pytestmark = pytest.mark.quick


def group(*members):
    return BaseExceptionGroup("calls", members)


async def in_tasks(*failures):
    async def fail(failure):
        raise failure

    async with asyncio.TaskGroup() as tasks:
        for failure in failures:
            tasks.create_task(fail(failure))


@pytest.mark.parametrize(
    ("failure", "text"),
    [
        (KeyError("id"), "KeyError: 'id'"),
        (group(KeyError("id"), KeyError("id")), "KeyError: 'id' (in ExceptionGroup: calls)"),
        (
            group(group(group(ValueError("a")), SystemExit(3)), OSError("b")),
            "ValueError: a; SystemExit: 3; OSError: b (in BaseExceptionGroup: calls)",
        ),
        (
            group(*map(KeyError, range(12))),
            "".join(f"KeyError: {n}; " for n in range(10)) + "and 2 more (in ExceptionGroup: calls)",
        ),
    ],
)
def test_description_names_the_members(failure, text):
    assert describe_exception(failure) == text


@pytest.mark.parametrize(
    ("failure", "hold"),
    [
        (ValueError(), None),
        (group(ValueError()), None),
        (RetryLater(None), RequestedHold(10_000, "RetryLater(None)")),
        (group(RetryLater(1), group(RetryLater(3), RetryLater(2))), RequestedHold(3_000, "RetryLater(3)")),
        (
            group(KeyError("id"), group(RetryLater(1))),
            RequestedHold(1_000, "RetryLater(1) together with KeyError: 'id'"),
        ),
    ],
)
def test_longest_hold_outranks_other_members(failure, hold):
    assert requested_hold(failure) == hold


@pytest.mark.parametrize("threads", [1, 3])
def test_task_group_holds_and_its_other_errors_are_logged(threads):
    async def listener(message):
        if message.body == b"0:0":
            await in_tasks(KeyError("id"), RetryLater("10m"))
        return OK

    outcome = deliver(listener, CallOptions(threads=threads))
    assert failed(outcome, "return_type") == {"0:0": "RETRY_LATER"}
    assert failed(outcome, "suspend_ms") == {"0:0": 600_000}
    lines = []
    FailureLog(SimpleNamespace(warn=lines.append, fixed_now_ms=None), "g").kept(outcome.failed)
    assert ["KeyError: 'id'" in line for line in lines] == [True]


def test_each_kind_of_member_gets_a_traceback():
    async def listener(message):
        await in_tasks(KeyError("id") if message.queue_id == 0 else ValueError("price"))

    outcome = deliver(listener)
    assert {error.partition(" (")[0] for error in failed(outcome, "error").values()} == {
        "KeyError: 'id'",
        "ValueError: price",
    }
    with_traceback = {body for body, text in failed(outcome, "traceback").items() if text}
    assert with_traceback == {"0:0", "1:0", "0:3", "1:3"}  # each of the two batches is a series of calls


def test_checkers_and_selectors_name_the_members():
    [failure] = call_each(lambda _: in_tasks(KeyError("id"), ValueError("price")), 1)
    assert isinstance(failure, CallFailure)
    assert failure.error.startswith("KeyError: 'id'; ValueError: price")


def test_import_names_the_members_and_their_remedy(tmp_path, monkeypatch):
    source = f"raise ExceptionGroup('ports', [OSError({errno.EADDRINUSE}, 'In use')])"
    (tmp_path / "serves_metrics.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(BadInput, match="In use") as raised:
        resolve("--listener", "serves_metrics:listen")
    assert import_advice(raised.value) == import_advice(OSError(errno.EADDRINUSE, "In use")) != ""


def test_oversized_body_in_a_group_passes_a_class_filter(monkeypatch):
    def invoke(*_):
        raise group(group(BodyTooLarge("too large")))

    monkeypatch.setattr(class_filters.StoredMessage, "of", lambda *_: None)
    batch, context = pa.RecordBatch.from_pydict({}), class_filters.FilterContext("g")
    call = class_filters._bind(
        context, None, batch, SimpleNamespace(match=None), SimpleNamespace(invoke=invoke)
    )
    assert call(0) == 1


def test_local_transaction_notes_another_loop_in_a_group():
    with pytest.raises(ExceptionGroup) as raised:
        local_transactions._on_own_loop(in_tasks(RuntimeError("is bound to a different event loop")))
    assert ["send_in_transaction_async" in note for note in raised.value.__notes__] == [True]
