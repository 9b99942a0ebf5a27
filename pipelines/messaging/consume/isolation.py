"""Call a listener in child processes, so that a message that kills its process fails alone.

This is slower than a direct call, so it is used only to repeat a batch during which a Python worker died.
"""

import multiprocessing
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection

from commitlake.pipelines.engine.plugins.module_sources import forget_shipped_modules
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.calls import Call, ListenerOutcome, PickledListener, open_listener
from commitlake.pipelines.storage.log.message import StoredMessage

# Forking keeps the worker's imports and broadcast variables, so replacing a crashed child takes milliseconds.
_PROCESSES = multiprocessing.get_context("fork")
# A child must not inherit a sibling's end of its pipe, or that sibling's death would go unnoticed.
_FORK_LOCK = threading.Lock()


@contextmanager
def open_isolated_listener(listener: PickledListener) -> Iterator[Call]:
    """Yield a function that calls the listener in a child process, and reports a crash as a failed call.

    Each calling thread has its own child process, which is replaced if it dies.
    """
    children: dict[int, _ListenerProcess] = {}

    def call(messages: Sequence[StoredMessage]) -> ListenerOutcome:
        thread = threading.get_ident()
        if thread not in children:
            children[thread] = _ListenerProcess(listener)
        outcome = children[thread].call(messages)
        if outcome.has_crashed:
            del children[thread]
        return outcome

    try:
        yield call
    finally:
        for child in list(children.values()):
            child.stop()


class _ListenerProcess:
    def __init__(self, listener: PickledListener) -> None:
        with _FORK_LOCK:
            self._pipe, child_end = _PROCESSES.Pipe()
            self._process = _PROCESSES.Process(target=_serve, args=(listener, child_end, self._pipe))
            self._process.start()
            child_end.close()
        try:
            self._receive()
        except (EOFError, OSError):
            # No message is at fault, so none may be dead-lettered.
            raise StoreError(
                f"The Python process died ({self.stop()}) while importing the listener on a Spark worker. Check the "
                "module's top-level code and the executors' memory.",
                code="USER_CODE_FAILED_ON_WORKER",
            ) from None

    def call(self, messages: Sequence[StoredMessage]) -> ListenerOutcome:
        try:
            self._pipe.send([message.as_columns() for message in messages])
            return self._receive()
        except (EOFError, OSError):
            return ListenerOutcome(
                -1, 0, "EXCEPTION", f"Python worker crashed ({self.stop()})", has_crashed=True
            )

    def stop(self) -> str:
        """End the process if it is still running, and describe how it ended."""
        with suppress(OSError):
            self._pipe.send(None)
        with _FORK_LOCK:  # starting a process also reaps finished ones, which would race with join()
            self._pipe.close()
            self._process.join(1)
            self._process.kill()
            self._process.join()
        status = self._process.exitcode or 0
        return f"exit status {status}" if status >= 0 else f"signal {-status}, {signal.strsignal(-status)}"

    def _receive(self) -> ListenerOutcome:
        reply = self._pipe.recv()
        if isinstance(reply, StoreError):
            raise reply
        return reply


def _serve(listener: PickledListener, pipe: Connection, parent_end: Connection) -> None:
    parent_end.close()  # so that the child sees EOF if the worker is killed
    inherited = forget_shipped_modules()  # noqa: F841  Finalizing them would close the parent's connections.
    with suppress(EOFError, OSError):
        try:
            with open_listener(listener) as call:
                pipe.send(None)
                while (request := pipe.recv()) is not None:
                    pipe.send(call([StoredMessage.of(columns, 0) for columns in request]))
        except StoreError as failure:
            pipe.send(failure)
