"""Run the coroutines of `async def` functions. It imports only the standard library, because `Producer` uses it.

Each thread keeps one event loop, because an asynchronous client stays bound to the loop on which it first connected. The
loop runs on that thread, which also owns the module's other connections, and so it stands still during synchronous calls.
"""

import asyncio
import math
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from inspect import isawaitable
from time import monotonic
from typing import Any

from commitlake.pipelines.engine.plugins.greenlets import CooperativeSelector, has_gevent_patches

# A loop that has stood still for longer first handles the events that it has missed, such as a closed connection.
_STALE_SECONDS = 0.005
# An event takes a few iterations to pass from the socket through TLS to the client.
_CATCH_UP_ITERATIONS = 8
HEARTBEAT_SECONDS = 1.0

_THREAD = threading.local()
os.register_at_fork(after_in_child=lambda: vars(_THREAD).clear())
# Closing a loop in a forked process would remove the parent's sockets from the selector that they share.
_INHERITED: list[asyncio.AbstractEventLoop] = []


class ThreadLoop:
    """A thread's event loop for user code. It is closed when the thread ends.

    Attributes:
        has_awaited: Whether a call was asynchronous. Until then, synchronous code may use the loop as it likes.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.has_awaited = False
        self._stopped_at = -math.inf
        self._pid = os.getpid()
        self._helper: ThreadPoolExecutor | None = None

    @classmethod
    def current(cls, create: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop) -> ThreadLoop:
        if not hasattr(_THREAD, "own") or _THREAD.own.loop.is_closed():
            _THREAD.own = cls(create())
        return _THREAD.own

    @classmethod
    def install(cls) -> None:
        """Make the loop the thread's default, because some clients look it up when their module is imported."""
        asyncio.set_event_loop(cls.current(lambda: asyncio.SelectorEventLoop(CooperativeSelector())).loop)

    @property
    def has_background_work(self) -> bool:
        """Whether tasks, connections or greenlets may depend on this thread to run the loop between calls."""
        return (self.has_awaited or has_gevent_patches()) and not self.loop.is_running()

    async def settle(
        self, result: Awaitable[Any], deadline: float | None, is_stale: bool = False
    ) -> Future[Any]:
        """Await a function's result, cancelling it at a `time.monotonic` deadline, and return its value or exception.

        The exception is returned because a SystemExit that left a task would stop the loop under all other tasks.
        """
        outcome: Future[Any] = Future()
        try:
            async with asyncio.timeout_at(deadline):
                if is_stale or not self.has_awaited:
                    for _ in range(_CATCH_UP_ITERATIONS):
                        await asyncio.sleep(0)
                    self.has_awaited = True
                value: Any = result
                # An async decorator may return the coroutine of the function that it wraps.
                while isawaitable(value):
                    value = await value
            outcome.set_result(value)
        except BaseException as failure:
            outcome.set_exception(failure)
        return outcome

    def run(self, result: Awaitable[Any], deadline: float | None) -> Any:
        """Run the loop until a function's result is complete, and return its value."""
        loop, is_stale = self.loop, monotonic() - self._stopped_at > _STALE_SECONDS
        task = loop.create_task(self.settle(result, deadline, is_stale))
        if is_in_event_loop():
            return self._run_in_helper(task).result()
        try:
            return loop.run_until_complete(task).result()
        finally:
            # After Ctrl-C, the coroutine must clean up now, instead of resuming during the next call.
            if task.cancel():
                loop.run_until_complete(asyncio.wait([task]))
            self._stopped_at = monotonic()

    def run_until_readable(self, descriptor: int, heartbeat: Callable[[], None]) -> None:
        """Run the loop until a file has input. Unless a task blocks it, call `heartbeat` every HEARTBEAT_SECONDS."""
        loop, readable = self.loop, asyncio.Event()

        timer: asyncio.TimerHandle

        def beat() -> None:
            nonlocal timer
            heartbeat()
            timer = loop.call_later(HEARTBEAT_SECONDS, beat)

        def wake() -> None:
            readable.set()
            loop.stop()

        beat()
        loop.add_reader(descriptor, wake)
        try:
            while not readable.is_set():  # a task may stop the loop too
                loop.run_forever()
        finally:
            timer.cancel()
            loop.remove_reader(descriptor)
            self._stopped_at = monotonic()

    def finish_tasks(self, seconds: float) -> None:
        """Give background tasks some time to finish. They are not cancelled, because an exit handler may need them."""
        if self.has_background_work and (tasks := asyncio.all_tasks(self.loop)):
            self.loop.run_until_complete(asyncio.wait(tasks, timeout=seconds))

    def _run_in_helper(self, task: asyncio.Task[Future[Any]]) -> Future[Any]:
        """A thread can run only one loop at a time, and a notebook's thread is already running one."""
        self._helper = self._helper or ThreadPoolExecutor(1, "commitlake-async")
        try:
            return self._helper.submit(self.loop.run_until_complete, task).result()
        finally:
            if not task.done():  # after Ctrl-C
                self.loop.call_soon_threadsafe(task.cancel)

    def __del__(self, getpid: Callable[[], int] = os.getpid, inherited: list[Any] = _INHERITED) -> None:
        if getpid() != self._pid:
            inherited.append(self.loop)
        elif not self.loop.is_running():
            self.loop.close()


def awaited(result: Any, deadline: float | None = None) -> Any:
    """Return a function's result, after awaiting it if it is awaitable."""
    return ThreadLoop.current().run(result, deadline) if isawaitable(result) else result


@contextmanager
def default_loop() -> Iterator[None]:
    """Within the block, `asyncio.get_event_loop` returns the thread's loop for user code, unless there is a default."""
    if _default_loop() is not None:
        yield
        return
    asyncio.set_event_loop(loop := ThreadLoop.current().loop)
    try:
        yield
    finally:
        if _default_loop() is loop:  # the block may have set its own
            asyncio.set_event_loop(None)


def _default_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_event_loop()
    except RuntimeError:
        return None


def is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
