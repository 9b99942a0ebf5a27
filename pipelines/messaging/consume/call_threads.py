"""The thread pool behind `--consume-threads`.

Python cannot interrupt a thread, so a call that times out is abandoned and its thread replaced. ThreadPoolExecutor cannot do
that: a hung call would keep its slot and prevent the worker from exiting.
"""

import itertools
import threading
import time
from collections.abc import Sequence
from queue import Empty, SimpleQueue
from typing import Generic, TypeVar

from commitlake.pipelines.messaging.consume.calls import Call, ListenerOutcome, timed_out
from commitlake.pipelines.storage.log.message import StoredMessage

Tag = TypeVar("Tag")


class CallThreads(Generic[Tag]):
    """Runs up to `size` listener calls concurrently. Only one thread may use its methods."""

    def __init__(self, call: Call, size: int, timeout_seconds: float) -> None:
        self._call, self._size, self._timeout_seconds = call, size, timeout_seconds
        self._requests: SimpleQueue[tuple[int, Sequence[StoredMessage]] | None] = SimpleQueue()
        self._results: SimpleQueue[tuple[int, ListenerOutcome | BaseException]] = SimpleQueue()
        self._running: dict[int, tuple[Tag, float]] = {}  # tag and deadline by call id, oldest first
        self._ids = itertools.count()
        self._threads = self._abandoned = 0

    @property
    def has_capacity(self) -> bool:
        return len(self._running) < self._size

    @property
    def is_idle(self) -> bool:
        return not self._running

    def submit(self, tag: Tag, messages: Sequence[StoredMessage]) -> None:
        """Start a call. `next_result` returns its outcome with the same tag."""
        call_id = next(self._ids)
        self._running[call_id] = tag, time.monotonic() + self._timeout_seconds
        if self._threads - self._abandoned < len(self._running):
            self._threads += 1
            threading.Thread(target=self._serve, name=f"consume-{self._threads}", daemon=True).start()
        self._requests.put((call_id, messages))

    def next_result(self) -> tuple[Tag, ListenerOutcome]:
        """Wait until a running call finishes or times out."""
        while True:
            oldest, (_, deadline) = next(iter(self._running.items()))
            try:
                call_id, result = self._results.get(timeout=min(max(deadline - time.monotonic(), 0), 60))
            except Empty:
                if time.monotonic() < deadline:
                    continue
                self._abandoned += 1
                return self._running.pop(oldest)[0], timed_out(self._timeout_seconds)
            if call_id not in self._running:
                self._abandoned -= 1
            elif isinstance(result, BaseException):
                raise result
            else:
                return self._running.pop(call_id)[0], result

    def close(self) -> None:
        """Let each thread exit after its current call."""
        for _ in range(self._threads):
            self._requests.put(None)

    def _serve(self) -> None:
        while (request := self._requests.get()) is not None:
            call_id, messages = request
            try:
                self._results.put((call_id, self._call(messages)))
            except BaseException as failure:
                self._results.put((call_id, failure))
