"""Call user code from a Spark task, in a supervised child process of the Python worker.

The worker keeps its children from task to task, and with them the user's modules and connections. Code that is imported by
name has its own child, because its top level may change the whole process.
"""

import atexit
import gc
import logging
import math
import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

from commitlake.pipelines.engine.plugins.call_runner import (
    Bind,
    Call,
    CallFailure,
    CallRunner,
    CallSeries,
    CallTimeout,
)
from commitlake.pipelines.engine.plugins.channel import Channel
from commitlake.pipelines.engine.plugins.child import Load, serve
from commitlake.pipelines.engine.plugins.journal import NOT_CALLED, CallResults
from commitlake.pipelines.engine.plugins.names import describe_exception
from commitlake.pipelines.engine.plugins.output import flush_output
from commitlake.pipelines.engine.plugins.permits import Permit
from commitlake.pipelines.engine.plugins.shipping import pickle_with_parts
from commitlake.pipelines.engine.plugins.supervisor import ChildProcess
from commitlake.pipelines.engine.spark_internals.python_workers import reseed_numpy
from commitlake.pipelines.engine.spark_internals.task_state import (
    TaskState,
    accumulator_values,
    report_accumulators,
)
from commitlake.pipelines.errors import StoreError

# The limit for code that has no option for one. It equals RocketMQ's default for listeners.
DEFAULT_LIMIT_SECONDS = 900.0
# A worker keeps this many children, and ends the one that was used least recently.
_MAX_IDLE = 4


@dataclass(frozen=True, eq=False)
class IsolatedCode:
    """User code that a Spark task calls in a child process. The worker itself never unpickles it.

    Attributes:
        imports: Identifies the modules that the code imports by name, with their source.
    """

    label: str
    pickled: bytes
    limit_seconds: float
    imports: frozenset[tuple[str, int]]

    @classmethod
    def of(cls, label: str, code: Any, limit_seconds: float = DEFAULT_LIMIT_SECONDS) -> IsolatedCode:
        """Serialize code on the driver. Do that right before defining the UDF, so that Spark sends its broadcast variables.

        Args:
            label: What to call the code in errors, such as "listener".
            limit_seconds: The time limit per call; 0 for none.
        """
        pickled, shipped = pickle_with_parts(code)
        names = " and ".join(dict.fromkeys(each.label_in_errors for each in shipped)) or f"the {label}"
        imports = frozenset(each.import_key for each in shipped if each.import_key is not None)
        return cls(names, pickled, limit_seconds if limit_seconds > 0 else math.inf, imports)

    def load(self) -> None:
        """Load the code ahead of its first call. Raises StoreError if that fails."""
        with _process_for(self):
            pass

    def unload(self) -> None:
        """Free the code at the end of a task, so that the files that it holds are flushed before its results count."""
        if (process := _IDLE.get(self.imports)) is not None:
            process.unload(self)

    def run(self, series: CallSeries, permit: Permit | None = None) -> CallResults:
        """Make a series of calls, until the permit ends or the child process has to be replaced.

        Raises:
            StoreError: If the code cannot be loaded, or if a Call raises one.
        """
        for _ in range(2):  # an idle process may have died since its last call
            with _process_for(self) as process:
                results = process.run(series, permit)
            if process.ending is None or (results.states != NOT_CALLED).any():
                return results
        raise process.load_error(self.label)

    def call_each(self, bind: Bind, count: int) -> Iterator[Any]:
        """Make each of `count` calls exactly once, and yield its result or CallFailure.

        Raises:
            StoreError: If the code cannot be loaded. The calls whose results were not yielded have not started.
        """
        start = 0
        while start < count:
            results = self.run(CallSeries(partial(_catching, bind), range(start, count)))
            for state in results.states[start:].tolist():
                if state == NOT_CALLED:
                    break
                yield results.reported.get(start, state)
                start += 1


def stop_idle_processes() -> None:
    """End the child processes that this process keeps for later calls."""
    while _IDLE:
        _IDLE.popitem()[1].close()


def _catching(bind: Bind, code: Any, runner: CallRunner) -> Call:
    call = bind(code, runner)

    def call_or_fail(number: int) -> Any:
        try:
            return call(number)
        except CallTimeout:
            return CallFailure.timeout(runner.limit_seconds)
        except BaseException as failure:  # even SystemExit fails only its call
            return CallFailure(describe_exception(failure))

    return call_or_fail


@contextmanager
def _process_for(code: IsolatedCode) -> Iterator[_TaskProcess]:
    """Borrow a process that has loaded the code."""
    process = _IDLE.pop(code.imports, None)
    try:
        if process is None or not process.join_task(code):
            if process is not None:
                process.close()
            process = _TaskProcess()
            if not process.join_task(code):
                raise process.load_error(code.label)
        yield process
    except BaseException:
        if process is not None:
            process.kill()
        raise
    if process.ending is None:
        _IDLE[code.imports] = process
        if len(_IDLE) > _MAX_IDLE:
            _IDLE.pop(next(iter(_IDLE))).close()


class _TaskProcess(ChildProcess):
    """A forked child. Forking keeps the worker's imports, so it starts within milliseconds."""

    def __init__(self) -> None:
        self._forked_with = TaskState.current()
        self._code: IsolatedCode | None = None
        super().__init__(_Forked, report_accumulators)

    def join_task(self, code: IsolatedCode) -> bool:
        """Load code unless it is loaded already. Return False if the process has died or cannot join the current task."""
        if self._code is not code and self.ending is None:
            state = TaskState.current()
            if not state.can_follow(self._forked_with):
                return False
            self._code = code
            self.load(Load(partial(_load, code.label, code.pickled, state), code.limit_seconds, _report))
        return self.ending is None

    def unload(self, code: IsolatedCode) -> None:
        if self._code is code and self.ending is None:
            self._code = None
            self.load(None)


_IDLE: dict[frozenset[tuple[str, int]], _TaskProcess] = {}
os.register_at_fork(after_in_child=_IDLE.clear)


def _load(label: str, pickled: bytes, state: TaskState) -> Any:
    try:
        return state.load(pickled)
    except StoreError:
        raise
    except BaseException as failure:
        raise StoreError(
            f"A Spark worker cannot load {label} ({describe_exception(failure)}).",
            code="USER_CODE_FAILED_ON_WORKER",
        ) from failure


def _report(_: Any) -> dict[int, bytes]:
    return accumulator_values()


class _Forked:
    """A child process, with the methods of `subprocess.Popen`."""

    def __init__(self, child_end: Channel, own_end: Channel) -> None:
        flush_output()
        self._status: int | None = None
        self.pid = os.fork()
        if self.pid == 0:
            own_end.close()
            _run_child(child_end)
        with suppress(OSError):  # the child has died
            os.setpgid(self.pid, self.pid)

    def poll(self, options: int = os.WNOHANG) -> int | None:
        if self._status is None:
            pid, status = os.waitpid(self.pid, options)
            self._status = os.waitstatus_to_exitcode(status) if pid else None
        return self._status

    def wait(self) -> int:
        status = self.poll(0)
        assert status is not None
        return status


def _run_child(pipe: Channel) -> NoReturn:
    try:
        # Finalizing what the worker created would close its connections.
        gc.freeze()
        inherited = dict(sys.modules)
        atexit._clear()
        reseed_numpy()
        serve(pipe)
        # A fork cannot exit as a program does, so this runs the user's exit handlers and closes the files of their modules.
        atexit._run_exitfuncs()
        logging.shutdown()
        for name in sys.modules.keys() - inherited.keys():
            del sys.modules[name]
        gc.collect()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)
