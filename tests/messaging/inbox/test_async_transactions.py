"""Local transactions that are `async def`: on the caller's event loop, or on one that the calling thread keeps."""

import asyncio
import inspect
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import pytest

from commitlake import BadInput, Producer, TransactionState
from commitlake.pipelines.messaging.inbox import half_files
from tests.databases.servers import postgres_server
from tests.messaging.inbox.drains import left_in
from tests.messaging.inbox.test_transactions import send, waiting

COMMIT, ROLLBACK, UNKNOWN = TransactionState


def send_async(inbox, body, execute):
    return Producer(inbox).send_in_transaction_async("T", body, local_transaction=execute, producer_group="g")


def test_both_methods_have_the_same_arguments():
    def parameters(method):
        return [
            (each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()
        ]

    assert parameters(Producer.send_in_transaction_async) == parameters(Producer.send_in_transaction)


@pytest.mark.parametrize(
    ("answer", "state", "left"),
    [
        (COMMIT, COMMIT, [("b", False)]),
        (ROLLBACK, ROLLBACK, []),
        (UNKNOWN, UNKNOWN, [("b", True)]),
        (None, UNKNOWN, [("b", True)]),
    ],
)
def test_local_transaction_runs_in_the_callers_task(inbox, answer, state, left):
    async def view():
        async def execute(_):
            assert (asyncio.current_task(), waiting(inbox)) == (task, [])
            return answer

        task = asyncio.current_task()
        return await send_async(inbox, "b", execute)

    assert (asyncio.run(view()).state, waiting(inbox)) == (state, left)


@pytest.mark.parametrize("failure", [ValueError, asyncio.CancelledError])
def test_checker_decides_after_an_exception_or_a_cancellation(inbox, failure):
    async def execute(_):
        raise failure

    with pytest.raises(failure):
        asyncio.run(send_async(inbox, "b", execute))
    assert waiting(inbox) == [("b", True)]


@pytest.mark.parametrize(("flush", "left"), [(1, []), (2, [("b", False)])])
def test_cancellation_during_a_flush_withdraws_the_message_or_keeps_its_commit(
    inbox, monkeypatch, flush, left
):
    flushes, is_cancelled = [], threading.Event()

    async def view():
        def cancel_and_wait(_):
            flushes.append(None)
            if len(flushes) == flush:
                loop.call_soon_threadsafe(task.cancel)
                is_cancelled.wait()

        monkeypatch.setattr(half_files, "flush_path", cancel_and_wait)
        loop, task = asyncio.get_running_loop(), asyncio.create_task(send_async(inbox, "b", lambda _: COMMIT))
        with pytest.raises(asyncio.CancelledError):
            await task
        is_cancelled.set()

    asyncio.run(view())
    assert (waiting(inbox), len(left_in(inbox))) == (left, len(left))


def test_synchronous_method_keeps_one_loop_per_thread(inbox):
    loops = []

    async def execute(_):
        loops.append(asyncio.get_running_loop())
        return COMMIT

    for _ in range(2):
        send(inbox, "b", execute)
    thread = threading.Thread(target=send, args=(inbox, "b", execute))
    thread.start()
    thread.join()
    assert [each is loops[0] for each in loops] == [True, True, False]


def test_ctrl_c_ends_the_coroutine_before_the_checker_may_decide(inbox):
    seen = []

    async def execute(_):
        asyncio.get_running_loop().call_soon(signal.default_int_handler, signal.SIGINT, None)
        try:
            await asyncio.sleep(600)
        finally:
            seen.append(waiting(inbox))

    with pytest.raises(KeyboardInterrupt):
        send(inbox, "b", execute)
    assert (seen, waiting(inbox)) == ([[]], [("b", True)])


def test_coroutine_that_would_block_the_loop_names_the_async_method(inbox):
    async def view():
        send(inbox, "b", lambda _: asyncio.sleep(0, COMMIT))

    with pytest.raises(BadInput, match="send_in_transaction_async"):
        asyncio.run(view())


@pytest.mark.slow
def test_asyncpg_connection_serves_every_transaction(inbox, tmp_path):
    connection = None

    async def book(message):
        nonlocal connection
        connection = connection or await asyncpg.connect(f"postgres://cdc@127.0.0.1:{database.port}/postgres")
        async with connection.transaction():
            await connection.execute("INSERT INTO payments VALUES ($1)", message.body.decode())
        return COMMIT

    async def server():
        for body in "cd":
            await send_async(inbox, body, book)
        # Block this loop meanwhile. If it read the reply first, asyncpg would fail with an error that names no loop.
        with ThreadPoolExecutor(1) as thread, pytest.raises(Exception, match="send_in_transaction_async"):
            thread.submit(send, inbox, "other loop", book).result()

    with postgres_server(tmp_path) as database:
        database.run("CREATE TABLE payments (body text)")
        for body in "ab":
            send(inbox, body, book)
        connection.terminate()
        connection = None
        asyncio.run(server())
        assert database.run("SELECT body FROM payments ORDER BY 1") == [[body] for body in "abcd"]
    assert waiting(inbox) == [*((body, False) for body in "abcd"), ("other loop", True)]
