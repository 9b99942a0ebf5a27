"""Carry a Spark task's state from its Python worker to a child process, and the child's accumulators back.

With it, code in the child can use `TaskContext`, broadcast variables, accumulators and files from `addPyFile`.
"""

import importlib
import pickle
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from pyspark import Broadcast, TaskContext, cloudpickle
from pyspark.accumulators import _accumulatorRegistry
from pyspark.core.broadcast import _broadcastRegistry

_ACCUMULATORS: dict[int, Any] = _accumulatorRegistry


@dataclass(frozen=True)
class TaskState:
    """The state of the task that a Python worker is running.

    Attributes:
        broadcasts: The file of each broadcast variable, by id. An encrypted one has none, so only a fork can pass it on.
        accumulators: The pickled values that earlier child processes of this task have reported, by id.
    """

    context: TaskContext | None
    search_path: list[str]
    broadcasts: Mapping[int, str | None]
    accumulators: Mapping[int, bytes]

    @classmethod
    def current(cls) -> TaskState:
        return cls(
            TaskContext.get(),
            list(sys.path),
            {key: getattr(variable, "_path", None) for key, variable in _broadcastRegistry.items()},
            {
                key: each._value.data
                for key, each in _ACCUMULATORS.items()
                if isinstance(each._value, _Pickled)
            },
        )

    def can_follow(self, forked_with: TaskState) -> bool:
        """Return whether a process that was forked during another task can take on this state."""
        return all(path or key in forked_with.broadcasts for key, path in self.broadcasts.items())

    def load(self, code: bytes) -> Any:
        """Take on this state in a child process, and unpickle the task's code."""
        TaskContext._setTaskContext(self.context)
        if added := [entry for entry in self.search_path if entry not in sys.path]:
            sys.path[1:1] = added  # the user's module may have made its own changes
            importlib.invalidate_caches()
        for key in _broadcastRegistry.keys() - self.broadcasts.keys():
            del _broadcastRegistry[key]
        for key, path in self.broadcasts.items():
            if path and key not in _broadcastRegistry:
                _broadcastRegistry[key] = Broadcast(path=path)
        _ACCUMULATORS.clear()
        loaded = pickle.loads(code)
        for key in _ACCUMULATORS.keys() & self.accumulators.keys():
            _ACCUMULATORS[key]._value = pickle.loads(self.accumulators[key])
        return loaded


def accumulator_values() -> dict[int, bytes]:
    """Return the pickled value of each accumulator in a child process."""
    return {key: cloudpickle.dumps(each._value) for key, each in _ACCUMULATORS.items()}


def report_accumulators(values: Mapping[int, bytes]) -> None:
    """Register a child's accumulator values, which the worker sends to the driver when the task ends."""
    _ACCUMULATORS.update({key: SimpleNamespace(_value=_Pickled(data)) for key, data in values.items()})


@dataclass(frozen=True)
class _Pickled:
    """A value that passes through the worker unread, because the worker does not import the user's classes."""

    data: bytes

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self.data,)
