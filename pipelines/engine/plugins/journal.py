"""The progress of a series of calls, which the supervisor can read while they run and after their process has died."""

import fcntl
import itertools
import math
import mmap
import os
import pickle
import struct
import tempfile
from dataclasses import dataclass
from typing import Any

import numpy as np

# States of a call. A state of 0 or more is the call's result. In the file, each reported result has its own state, from
# REPORTED downwards.
NOT_CALLED, RUNNING, REPORTED = -1, -2, -3
_SIZE = struct.Struct("I")
_CALL_BYTES = 16


@dataclass(frozen=True)
class CallResults:
    """The results of a series of calls.

    Attributes:
        states: Per call number, its integer result, REPORTED or NOT_CALLED. Until the series ends, also RUNNING.
        reported: The other results, by call number.
        seconds: Per call number, its duration.
        start_ms: Per call number, when it began, if the series notes that.
    """

    states: np.ndarray
    reported: dict[int, Any]
    seconds: np.ndarray
    start_ms: np.ndarray


class SharedFile:
    """An anonymous file whose first `size` bytes are mapped into memory. Another process gets it by its descriptor."""

    def __init__(self, descriptor: int, size: int) -> None:
        self.descriptor = descriptor
        self.memory = memoryview(mmap.mmap(descriptor, size))

    @classmethod
    def of(cls, content: bytes) -> SharedFile:
        if hasattr(os, "memfd_create"):
            descriptor = os.memfd_create("commitlake")
        else:
            with tempfile.TemporaryFile() as file:
                descriptor = os.dup(file.fileno())
        with open(descriptor, "wb", closefd=False) as out:
            out.write(content)
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_APPEND)
        return cls(descriptor, len(content))

    def __del__(self, close: Any = os.close) -> None:
        close(self.descriptor)


class Journal:
    """The state of one series of calls, which a supervisor shares with the process that makes them.

    Attributes:
        stop_at: One value, the `time.monotonic` from which no call may start. Either process may lower it.
        states: One value per call.
        seconds: One value per call.
        start_ms: One value per call. Only a Call that needs it sets it.
    """

    def __init__(self, file: SharedFile) -> None:
        self.file = file
        calls = (len(file.memory) - 8) // _CALL_BYTES
        self.stop_at: Any = file.memory[:8].cast("d")
        self.states = file.memory[8 : 8 + 4 * calls].cast("i")
        self.seconds: Any = file.memory[8 + 4 * calls : 8 + 8 * calls].cast("f")
        self.start_ms = file.memory[8 + 8 * calls :].cast("q")
        # Results other than integers are appended to the file. Sending them would wake the supervisor each time.
        self._by_state: dict[int, Any] = {}
        self._free_states = itertools.count(REPORTED, -1)
        self._latest: tuple[Any, int] = (NOT_CALLED, NOT_CALLED)
        self._read_to = len(file.memory)

    @classmethod
    def create(cls, calls: int, stop_at: float = math.inf) -> Journal:
        states = np.full(calls, NOT_CALLED, np.int32).tobytes()
        return cls(SharedFile.of(struct.pack("d", stop_at) + states.ljust(_CALL_BYTES * calls, b"\0")))

    @classmethod
    def open(cls, descriptor: int, calls: int) -> Journal:
        return cls(SharedFile(descriptor, 8 + _CALL_BYTES * calls))

    def stop(self) -> None:
        """Let no further call start."""
        self.stop_at[0] = -math.inf

    def record(self, number: int, result: Any) -> None:
        """Store a call's result, which must not change afterwards. Safe to use from several threads.

        If consecutive calls return the same object, as in an outage, it is pickled only once.
        """
        latest, state = (result, result) if type(result) is int else self._latest
        if result is not latest:
            state = next(self._free_states)
            pickled = pickle.dumps((state, result))
            os.write(self.file.descriptor, _SIZE.pack(len(pickled)) + pickled)
            self._latest = result, state
        self.states[number] = state

    def results(self, unfinished: Any = None) -> CallResults:
        """Return the results so far. Once the series has ended, pass the result of the calls that are still running."""
        states = np.frombuffer(self.states, np.int32).copy()
        self._read_reported()  # after the states, so that it has every result that they refer to
        numbers = np.flatnonzero(states <= (REPORTED if unfinished is None else RUNNING))
        # A call whose result could not be written is unfinished too, because it must not pass for a success.
        reported = {
            number: self._by_state.get(state, unfinished)
            for number, state in zip(numbers.tolist(), states[numbers].tolist(), strict=True)
            if unfinished is not None or state in self._by_state
        }
        states[numbers] = REPORTED
        seconds, start_ms = np.frombuffer(self.seconds, np.float32), np.frombuffer(self.start_ms, np.int64)
        return CallResults(states, reported, seconds.copy(), start_ms)

    def _read_reported(self) -> None:
        descriptor = self.file.descriptor
        rest = memoryview(os.pread(descriptor, os.fstat(descriptor).st_size - self._read_to, self._read_to))
        # The last result may be incomplete.
        while len(rest) >= _SIZE.size and (end := _SIZE.size + _SIZE.unpack_from(rest)[0]) <= len(rest):
            state, result = pickle.loads(rest[_SIZE.size : end])
            self._by_state[state] = result
            rest, self._read_to = rest[end:], self._read_to + end
