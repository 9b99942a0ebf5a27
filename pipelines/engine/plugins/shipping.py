"""Serialize user code for Python workers that do not have the user's project.

A name, `MODULE:NAME`, is imported by the worker. A callable is pickled by value, so that it sees the module-level values
computed on the driver. If it uses one that cannot be pickled, such as a connection, it is pickled by reference to its
module. In every case the project modules that the code imports are shipped with it.
"""

import copyreg
import dis
import io
import logging
import os
import pickle
import random
import sys
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from importlib import import_module
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
from pyspark import cloudpickle

from commitlake.pipelines.engine.plugins.annotations import (
    CARRIER,
    AnnotationCarrier,
    needs_carrier,
    with_picklable_annotations,
)
from commitlake.pipelines.engine.plugins.module_sources import (
    RUNTIME_PACKAGES,
    ModuleSource,
    collect_sources,
    install_sources,
)
from commitlake.pipelines.engine.plugins.names import (
    CodeProxy,
    added_search_path,
    added_variables,
    describe_exception,
    import_advice,
    importable,
    label_of,
    module_name_of,
    needs_driver,
    user_directories,
)
from commitlake.pipelines.engine.plugins.subprocesses import Definitions
from commitlake.pipelines.engine.plugins.type_reducers import REDUCERS
from commitlake.pipelines.engine.spark_internals.task_state import TaskState
from commitlake.pipelines.errors import BadInput, StoreError

# cloudpickle has one registry of by-value modules per process.
_REGISTRY_LOCK = threading.RLock()
# By module, the blocks of `pickled_by_value` that are running. Concurrent listeners may share a module. Blocks that
# register no module have the empty name.
_users = Counter[str]()


class ShippedCode(CodeProxy):
    """A proxy for a user's function or object. Unpickling it on a worker yields the function or object itself.

    Args:
        option: The option that supplied the code, for errors.
        target: The name, callable or object that the user gave.
        value: The function or object on the driver.
        rebuild: Creates the value on a worker, by importing its module.

    Raises:
        BadInput: If the code cannot be serialized in any way, or is named as part of the main program.
    """

    def __init__(self, option: str, target: Any, value: Any, rebuild: Callable[[], Any]) -> None:
        self.__wrapped__ = value
        self.label_in_errors = label_of(option, target)
        self._module_name = module_name_of(target)
        self._rebuild = rebuild
        self._directories = user_directories()
        if not isinstance(target, str):
            self._shipment = self._as_copy()
        elif self._module_name == "__main__":
            raise BadInput(
                f"{self.label_in_errors} names the main program, which no other process can import. Pass the function or "
                "class itself, or move it to a module.",
                code="USER_CODE_NOT_FOUND",
            )

    @property
    def import_key(self) -> tuple[str, int] | None:
        """The module that a worker imports, with a checksum of the shipped source. None if the code is pickled by value."""
        if self._shipment.by_value is not None:
            return None
        return self._module_name, zlib.crc32(pickle.dumps(sorted(self._shipment.sources.items())))

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickled again for each Spark job, because that is how PySpark discovers broadcast variables.
        shipment = self._shipment
        pickled = shipment.pickle().pickled
        return _restore, (
            self.label_in_errors,
            shipment.sources,
            shipment.search_path,
            shipment.variables,
            pickled,
        )

    @cached_property
    def _shipment(self) -> _Shipment:
        """The import of a name. Its sources are collected on first use, because an idle poll ships nothing."""
        with importable(self._directories):
            sources = collect_sources({self._module_name})
        search_path = [*self._directories, *added_search_path()]
        return _Shipment(self._rebuild, None, sources, search_path, added_variables(self._module_name))

    def _as_copy(self) -> _Shipment:
        copied = _Shipment(partial(_identity, self.__wrapped__), self._module_name)
        for shipment in (copied, _Shipment(self._rebuild, None)):
            try:
                pickled = shipment.pickle()
            except Exception as failure:
                cause = failure
                continue
            if pickled.has_own_generator:
                _warn_of_new_seeds(self.label_in_errors)
            with importable(self._directories):
                return replace(shipment, sources=collect_sources({self._module_name, *pickled.modules}))
        raise BadInput(
            f"{self.label_in_errors} cannot be sent to Spark's workers ({type(cause).__name__}: {cause}). Create "
            "connections and locks inside the function, or move them and the function to the top level of an importable "
            "module.",
            code="USER_CODE_NOT_SERIALIZABLE",
        ) from cause


@cache
def _warn_of_new_seeds(label: str) -> None:
    """Warn once, although a service loads an uploaded filter for each poll."""
    logging.getLogger("commitlake").warning(
        "%s uses a random generator that was created on the driver. Each copy of it gets a new seed, or every batch would "
        "get the same numbers. For a fixed seed, create the generator inside the function.",
        label,
    )


class _Pickled(NamedTuple):
    pickled: bytes
    modules: set[str]
    has_own_generator: bool


@dataclass(frozen=True)
class _Shipment:
    """One way to create a user's value on a worker.

    Attributes:
        by_value: The module whose functions and classes are copied.
        variables: The environment variables that the module's import has added on the driver.
    """

    factory: Callable[[], Any]
    by_value: str | None
    sources: Mapping[str, ModuleSource] = field(default_factory=dict)
    search_path: Sequence[str] = ()
    variables: Collection[str] = ()

    def pickle(self) -> _Pickled:
        buffer = io.BytesIO()
        pickler = _ModuleTrackingPickler(buffer)
        with _REGISTRY_LOCK, pickled_by_value(self.by_value):
            pickler.dump(self.factory)
            pickler.dump(list(pickler.definitions))
        return _Pickled(buffer.getvalue(), pickler.modules, pickler.has_own_generator)


def pickle_with_parts(value: Any) -> tuple[bytes, list[ShippedCode]]:
    """Pickle a value, and list the user code that it contains."""
    buffer, parts = io.BytesIO(), []

    class PartFinder(cloudpickle.CloudPickler):
        def reducer_override(self, obj: Any) -> Any:
            if type(obj) is ShippedCode:
                parts.append(obj)
            return super().reducer_override(obj)

    PartFinder(buffer).dump(value)
    return buffer.getvalue(), parts


@contextmanager
def pickled_by_value(module_name: str | None) -> Iterator[None]:
    """Temporarily register a module with cloudpickle, so that its functions and classes are serialized by value."""
    name = module_name or ""
    module = sys.modules.get(name)
    with _REGISTRY_LOCK:
        registers = (
            module is not None
            and module.__name__.partition(".")[0] not in RUNTIME_PACKAGES
            and (_users[name] > 0 or module.__name__ not in cloudpickle.list_registry_pickle_by_value())
        )
        if registers:
            cloudpickle.register_pickle_by_value(module)
        copyreg.dispatch_table.update(REDUCERS)
        _users[name if registers else ""] += 1
    try:
        yield
    finally:
        with _REGISTRY_LOCK:
            _users[name if registers else ""] -= 1
            if registers and not _users[name]:
                cloudpickle.unregister_pickle_by_value(module)
            if not _users.total():
                for kind in REDUCERS:
                    del copyreg.dispatch_table[kind]


class _ModuleTrackingPickler(cloudpickle.CloudPickler):
    """Records the modules that the pickled objects come from or import, and leaves out the state of random generators.

    Attributes:
        definitions: The functions and classes that it has pickled by value.
    """

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.modules: set[str] = set()
        self.definitions: list[Any] = []
        self.has_own_generator = False

    def reducer_override(self, obj: Any) -> Any:
        for module in (random, np.random):
            if obj is _global_generator(module.__name__):
                return _global_generator, (module.__name__,)
        if type(obj) in (random.Random, np.random.RandomState) or issubclass(
            type(obj), np.random.BitGenerator
        ):
            self.has_own_generator = True
            return type(obj), ()
        if type(obj) is np.random.Generator:
            return type(obj), (obj.bit_generator,)
        if isinstance(obj, ModuleType):
            # `import a.b` binds only `a`, so include the submodules that are loaded.
            self.modules.update(
                name for name in list(sys.modules) if f"{name}.".startswith(f"{obj.__name__}.")
            )
        elif isinstance(obj, CodeType):
            self.modules.update(_imports(obj))
        elif callable(obj) and isinstance(getattr(obj, "__module__", None), str):
            self.modules.add(obj.__module__)
        if type(obj) is FunctionType or issubclass(type(obj), type):
            return self._reduce_definition(obj)
        return NotImplemented

    def _reduce_definition(self, obj: Any) -> Any:
        try:
            reduced = super().reducer_override(obj)
        except Exception:
            if type(obj) is not FunctionType:
                raise
            reduced = super().reducer_override(with_picklable_annotations(obj))
        if reduced is not NotImplemented and len(reduced) > 2:  # it has a state, so it is pickled by value
            self.definitions.append(obj)
            if isinstance(obj, type) and needs_carrier(obj):
                attributes, _ = reduced[2]
                attributes[CARRIER] = AnnotationCarrier(obj)
        return reduced


def _imports(code: CodeType) -> Iterator[str]:
    module = ""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME" and (module := instruction.argval):
            yield module
        elif instruction.opname == "IMPORT_FROM" and module:
            yield f"{module}.{instruction.argval}"


def _identity(value: Any) -> Any:
    return value


def _global_generator(module_name: str) -> Any:
    """Return the generator behind the functions of `random` or `numpy.random`."""
    return import_module(module_name).randint.__self__


def _restore(*shipment: Any) -> Any:
    code, definitions = _load(*shipment)
    Definitions(partial(_load_definitions, os.getpid(), TaskState.current(), shipment)).share(definitions)
    return code


def _load_definitions(task_pid: int, state: TaskState, shipment: tuple[Any, ...]) -> list[Any]:
    if os.getpid() != task_pid:
        state.load(pickle.dumps(None))  # the code may refer to broadcast variables
    return _load(*shipment)[1]


def _load(
    label: str,
    sources: Mapping[str, ModuleSource],
    search_path: Sequence[str],
    variables: Collection[str],
    pickled: bytes,
) -> tuple[Any, list[Any]]:
    """Return the code, and the functions and classes that were pickled by value with it."""
    install_sources(sources)
    sys.path[:0] = [entry for entry in search_path if entry not in sys.path]
    try:
        unpickler = pickle.Unpickler(io.BytesIO(pickled))
        code, definitions = unpickler.load()(), unpickler.load()
    except Exception as failure:
        raise StoreError(
            f"{label} cannot be loaded on a Spark worker ({describe_exception(failure)}).{_advice_on_worker(failure)}",
            code="USER_CODE_FAILED_ON_WORKER",
        ) from failure
    # `load_dotenv` ignores a missing file, and the calls would then use their default settings.
    if missing := sorted(set(variables) - os.environ.keys()):
        raise StoreError(
            f"{label} sets {', '.join(missing)} when the driver imports it, but not on a Spark worker, which may lack "
            'a file such as .env. Submit the job with `--files .env` and call `load_dotenv(".env")`, or set '
            f"spark.executorEnv.{missing[0]}.",
            code="USER_CODE_FAILED_ON_WORKER",
        )
    return code, definitions


def _advice_on_worker(failure: Exception) -> str:
    if needs_driver(failure):
        return (
            " Only the driver has a Spark session. Move the module's Spark code to another module or into a function. To "
            "use a broadcast variable, pass the function itself from Python."
        )
    return (
        import_advice(failure)
        or " The packages, files and services that its module needs must be available on every executor."
    )
