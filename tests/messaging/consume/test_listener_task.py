"""Deadlines, threads and crash isolation of the listener task, without Spark."""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa
import pytest
from pyspark import cloudpickle

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume import ConsumeStatus, Message
from commitlake.pipelines.messaging.consume.calls import PickledListener
from commitlake.pipelines.messaging.consume.fetch import QueueRange
from commitlake.pipelines.messaging.consume.listener_task import QUEUE_COLUMNS, ListenerTask
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.outcomes import BatchOutcome
from commitlake.pipelines.storage.log.message import STORED

pytestmark = pytest.mark.quick

OK = ConsumeStatus.CONSUME_SUCCESS
RANGES = [QueueRange(("T", queue), 0, 6) for queue in range(2)]
# Listeners are looked up here instead of being pickled, so that they share state with the test.
LISTENERS: list[Callable[..., Any]] = []


def current_listener(message: Any) -> Any:
    return LISTENERS[-1](message)


@pytest.fixture(autouse=True)
def restore_alarm() -> Iterator[None]:
    handler = signal.getsignal(signal.SIGALRM)
    yield
    signal.signal(signal.SIGALRM, handler)


def deliver(
    listener: Any, options: CallOptions = CallOptions(), hook: Any = None, **task: Any
) -> BatchOutcome:
    """Deliver two queues of six messages, with bodies such as b"1:4", in two Arrow batches."""
    LISTENERS[:] = [listener]
    rows = [
        {name: 0 for name in STORED if name not in QUEUE_COLUMNS}
        | {"queue": queue, "queue_offset": offset, "size_bytes": 10}
        | {"stored_body": f"{queue}:{offset}".encode(), "stored_properties": ""}
        for offset in range(6)
        for queue in range(2)
    ]
    pickled = PickledListener(cloudpickle.dumps((current_listener, hook)), "g", options)
    return ListenerTask(pickled, [each.queue for each in RANGES], **task).run(
        pa.Table.from_pylist(rows).to_batches(6)
    )


def offsets(outcome: BatchOutcome) -> list[int]:
    return list(outcome.next_offsets(RANGES).values())


def failed(outcome: BatchOutcome, column: str) -> dict[str, Any]:
    return {f"{row['queue']}:{row['queue_offset']}": row[column] for row in outcome.failed.to_pylist()}


@pytest.mark.parametrize(("threads", "expected"), [(1, [1, 0]), (3, [2, 1])])
def test_deadline_leaves_an_exact_prefix(threads: int, expected: list[int]) -> None:
    outcome = deliver(lambda _: OK, CallOptions(threads=threads), seconds=0)
    assert (offsets(outcome), outcome.delivered.num_rows, outcome.size_bytes) == (
        expected,
        threads,
        10 * threads,
    )


def test_task_that_starts_after_the_stop_time_delivers_nothing() -> None:
    assert offsets(deliver(lambda _: OK, stop_time=time.time() - 1)) == [0, 0]


def test_threads_call_concurrently() -> None:
    barrier = threading.Barrier(6, timeout=30)
    outcome = deliver(lambda _: (barrier.wait(), OK)[1], CallOptions(threads=6))
    assert (offsets(outcome), outcome.failed.num_rows) == ([6, 6], 0)


def test_orderly_threads_keep_each_queue_in_order() -> None:
    both_queues, events = threading.Barrier(2, timeout=30), {0: [], 1: []}

    def listener(message: Message) -> ConsumeStatus | None:
        events[message.queue_id].append(message.queue_offset)
        if message.queue_offset < 2:
            both_queues.wait()
        events[message.queue_id].append(message.queue_offset)
        return None if message.body == b"1:1" else OK

    outcome = deliver(listener, CallOptions(threads=8, orderly=True))
    assert events == {0: sorted([*range(6)] * 2), 1: [0, 0, 1, 1]}
    assert (offsets(outcome), failed(outcome, "is_suspended")) == ([6, 1], {"1:1": True})


def test_hung_threads_time_out_and_are_replaced() -> None:
    release = threading.Event()
    outcome = deliver(
        lambda m: OK if m.queue_offset else release.wait(), CallOptions(threads=2, timeout_seconds=0.5)
    )
    release.set()
    assert (offsets(outcome), failed(outcome, "return_type")) == (
        [6, 6],
        {"0:0": "TIME_OUT", "1:0": "TIME_OUT"},
    )


def crashes(argument: Any) -> ConsumeStatus:
    for message in argument if isinstance(argument, list) else [argument]:
        if message.body == b"0:1":
            os._exit(7)
        if message.body == b"1:4":
            os.kill(os.getpid(), signal.SIGKILL)
    return OK


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("batch_size", [1, 3])
@pytest.mark.parametrize(
    ("orderly", "retries", "expected"), [(False, 16, [6, 6]), (True, 16, [1, 4]), (True, 0, [6, 6])]
)
def test_crash_fails_only_its_message(
    threads: int, batch_size: int, orderly: bool, retries: int, expected: list[int]
) -> None:
    outcome = deliver(
        crashes, CallOptions(batch_size, threads, orderly, max_reconsume_times=retries), is_isolated=True
    )
    errors = failed(outcome, "error")
    assert (sorted(errors), offsets(outcome)) == (["0:1", "1:4"], expected)
    assert "exit status 7" in errors["0:1"]
    assert "signal 9" in errors["1:4"]


def test_crash_while_loading_blames_no_message() -> None:
    class DiesOnLoad:
        def __reduce__(self) -> Any:
            return os._exit, (3,)

    with pytest.raises(StoreError) as raised:
        deliver(crashes, hook=DiesOnLoad(), is_isolated=True)
    assert raised.value.code == "USER_CODE_FAILED_ON_WORKER"


@pytest.mark.parametrize(("threads", "is_isolated"), [(1, False), (2, False), (1, True), (2, True)])
def test_invalid_result_fails_the_run(threads: int, is_isolated: bool) -> None:
    with pytest.raises(StoreError) as raised:
        deliver(lambda _: True, CallOptions(threads=threads), is_isolated=is_isolated)
    assert raised.value.code == "LISTENER_RESULT_INVALID"
