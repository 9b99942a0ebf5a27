"""The child process that calls user code. It must not import PySpark, which would double its memory.

A Spark worker forks it. The driver starts a new Python that calls `main`, with the number of its channel's file descriptor.
"""

import gc
import io
import math
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any

from commitlake.pipelines.engine.plugins.awaiting import HEARTBEAT_SECONDS, ThreadLoop
from commitlake.pipelines.engine.plugins.call_runner import CallRunner, CallSeries, Reply, Supervision
from commitlake.pipelines.engine.plugins.channel import Channel
from commitlake.pipelines.engine.plugins.journal import Journal, SharedFile
from commitlake.pipelines.engine.plugins.names import describe_exception
from commitlake.pipelines.engine.plugins.output import discard_closed_output, flush_output, guard_output
from commitlake.pipelines.engine.plugins.threaded_calls import CallThreads, Request
from commitlake.pipelines.errors import StoreError

# How long a child may take to run the user's exit handlers.
EXIT_SECONDS = 10
# Of that time, background tasks get this much. Some never end, so it delays every exit of such code.
TASK_EXIT_SECONDS = 1.0
_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


@dataclass(frozen=True)
class Load:
    """A request to load code. Its functions must be picklable by name.

    Attributes:
        load: Returns the code, or raises StoreError.
        limit_seconds: The time limit per call.
        report: Given the code, returns what the supervisor needs to know after each request.
    """

    load: Callable[[], Any]
    limit_seconds: float
    report: Callable[[Any], Any]


def serve(pipe: Channel) -> None:
    """Answer the supervisor's requests until it closes the pipe. A request is a Load, a series, or None to unload."""
    with suppress(EOFError, ConnectionError):
        server = _Server(pipe)
        try:
            while True:
                server.answer(server.receive())
        finally:
            server.end_threads()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(EXIT_SECONDS)
    ThreadLoop.current().finish_tasks(TASK_EXIT_SECONDS)


class _Server:
    def __init__(self, pipe: Channel) -> None:
        ThreadLoop.install()
        self._pipe = pipe
        self._supervision = Supervision(math.inf, pipe, SharedFile(pipe.recv_file(), 8).memory.cast("d"))
        self._code: Any = None
        self._report: Callable[[Any], Any] = lambda code: None
        self._threads: CallThreads | None = None

    def receive(self) -> Any:
        """Wait for a request. Meanwhile, run the background tasks of asynchronous code."""
        own = ThreadLoop.current()
        if own.has_background_work:
            own.run_until_readable(self._pipe.fileno(), self._extend_deadline)
        request = self._pipe.recv()
        if isinstance(request, tuple):
            self._supervision.deadline[0] = math.inf
        discard_closed_output()
        return request

    def end_threads(self) -> None:
        if self._threads is not None:
            self._threads.close()

    def _extend_deadline(self) -> None:
        """If a task blocks the loop, the deadline passes, and the supervisor replaces the process without failing a call."""
        if not self._pipe.poll():  # a request to load has its own deadline
            self._supervision.deadline[0] = monotonic() + HEARTBEAT_SECONDS + self._supervision.limit_seconds

    def answer(self, request: Load | tuple[int, CallSeries] | None) -> None:
        try:
            if isinstance(request, tuple):
                self._run(self._with_journal(request))
                return
            if request is None:
                self._unload()
            else:
                ThreadLoop.install()
                self._supervision = self._supervision._replace(limit_seconds=request.limit_seconds)
                self._code, self._report = request.load(), request.report
            self._reply(Reply.DONE, None)
        except StoreError as failure:
            self._pipe.send((Reply.FAILED, None, failure))
        except Exception as failure:
            self._pipe.send((Reply.FAILED, None, RuntimeError(describe_exception(failure))))

    def _with_journal(self, request: tuple[int, CallSeries]) -> Request:
        return *request, Journal.open(self._pipe.recv_file(), request[1].numbers.stop)

    def _run(self, request: Request) -> None:
        series_id, series, journal = request
        if series.threads == 1:
            CallRunner(self._supervision, journal).run(self._code, series)
            self._reply(Reply.DONE, series_id)
            return
        if self._threads is None or self._threads.count != series.threads:
            self.end_threads()
            self._threads = CallThreads(series.threads)
        self._threads.run(
            self._code, self._supervision, request, lambda: self._with_journal(self._pipe.recv()), self._reply
        )

    def _unload(self) -> None:
        self._code = None
        gc.collect()  # a function and its globals form a cycle
        # An imported module stays, with its open files. `isinstance` would evaluate lazy objects, such as Django's.
        for file in [each for each in gc.get_objects() if type(each) in _FILES]:
            with suppress(Exception):
                file.flush()

    def _reply(self, reply: Reply, series_id: int | None) -> None:
        flush_output()
        self._pipe.send((reply, series_id, self._report(self._code)))


def main() -> None:
    """Serve the driver, and then exit as any Python program does."""
    descriptor = int(sys.argv.pop())
    os.set_inheritable(descriptor, False)
    guard_output()
    serve(Channel(socket.socket(fileno=descriptor)))
