"""Let shipped code pass its functions and classes to the processes that it starts with `multiprocessing`.

`multiprocessing` pickles them by name. That fails for one that was pickled by value, which no module has, and for one
whose module only arrived as source. Here, a reference brings what the other process needs to load it.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from importlib import import_module
from multiprocessing.reduction import ForkingPickler
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from commitlake.pipelines.engine.plugins.module_sources import (
    ModuleSource,
    install_sources,
    installed_sources,
)


@dataclass(frozen=True)
class Definitions:
    """The functions and classes of one pickle. A process loads them together, so that they share their globals.

    Attributes:
        load: Returns them, always in the same order. It must be picklable by name.
    """

    load: Callable[[], Sequence[Any]]
    token: bytes = field(default_factory=lambda: os.urandom(16))

    def share(self, loaded: Sequence[Any]) -> None:
        """From now on, `multiprocessing` can pass these objects, and those of shipped modules, to other processes."""
        _install_reducer()
        for index, each in enumerate(loaded):
            _REFERENCES[each] = self, index
            _OBJECTS[self.token, index] = each


# These are weak, because unloading the code must close its files.
_REFERENCES = WeakKeyDictionary[Any, tuple[Definitions, int]]()
_OBJECTS = WeakValueDictionary[tuple[bytes, int], Any]()
# What this process has loaded for another one. A pool's initializer sets globals that its later tasks read.
_KEPT: list[Sequence[Any]] = []


def _install_reducer() -> None:
    ForkingPickler.reducer_override = _reduce  # type: ignore[method-assign,assignment]


def _reduce(_: ForkingPickler, obj: Any) -> Any:
    if type(obj) is not FunctionType and not issubclass(type(obj), type):
        return NotImplemented
    if (reference := _REFERENCES.get(obj)) is not None:
        return _defined, reference
    if obj.__module__ in (sources := installed_sources()) and "<" not in obj.__qualname__:
        return _imported, (sources, obj.__module__, obj.__qualname__)
    return NotImplemented


def _defined(definitions: Definitions, index: int) -> Any:
    if (found := _OBJECTS.get((definitions.token, index))) is not None:
        return found
    loaded = definitions.load()
    _KEPT.append(loaded)
    definitions.share(loaded)
    return loaded[index]


def _imported(sources: Mapping[str, ModuleSource], module_name: str, qualified_name: str) -> Any:
    install_sources(sources)
    _install_reducer()
    return reduce(getattr, qualified_name.split("."), import_module(module_name))
