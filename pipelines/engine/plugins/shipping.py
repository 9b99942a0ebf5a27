"""Serialize user code for Python workers that do not have the user's project.

Code that is named as `MODULE:NAME` is imported by the worker if `policy.py` says so. Other code is pickled
by value, so that it sees the module-level values computed on the driver. If it uses one that cannot be pickled, such as a
connection, each worker imports the module after all. In every case the project modules that the code imports are shipped
with it.
"""

import dis
import io
import pickle
import random
import sys
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module
from types import CodeType, ModuleType
from typing import Any, NamedTuple

import numpy as np
from pyspark import cloudpickle

from commitlake.pipelines.engine.plugins.module_sources import (
    RUNTIME_PACKAGES,
    ModuleSource,
    collect_sources,
    install_sources,
)
from commitlake.pipelines.engine.plugins.names import (
    CodeProxy,
    added_search_path,
    has_opened_port,
    importable,
    needs_driver,
    second_import_advice,
    user_directories,
)
from commitlake.pipelines.engine.plugins.notices import warn_once
from commitlake.pipelines.engine.plugins.policy import (
    USER_CODE,
    configured_loading,
    imports_named_code,
    single_import_warning,
    uses_spark_warning,
)
from commitlake.pipelines.engine.spark_internals.sessions import active_session
from commitlake.pipelines.errors import BadInput, StoreError

# cloudpickle has one registry of by-value modules per process.
_REGISTRY_LOCK = threading.RLock()
# By module, the blocks of `pickled_by_value` that are running. Concurrent listeners may share a module.
_users = Counter[str]()
# On a worker, the code whose module could not be imported without the driver.
_needs_driver = set[str]()


class ShippedCode(CodeProxy):
    """A proxy for a user's function or object. Unpickling it on a worker yields the function or object itself.

    Args:
        label: Names the code in errors.
        module_name: The module that defines the code.
        rebuild: Creates the value on a worker, by importing its module.
        is_named: The code may be imported even if it could be copied.

    Raises:
        BadInput: If the code cannot be serialized in any way.
    """

    def __init__(
        self, label: str, value: Any, module_name: str, rebuild: Callable[[], Any], is_named: bool = False
    ) -> None:
        self.__wrapped__ = value
        self.label_in_errors = label
        self._module_name = module_name
        self._rebuild = rebuild
        self._is_named = is_named
        self._directories = user_directories()
        self._shipment: _Shipment | None = None if is_named else self._as_copy()

    @property
    def import_key(self) -> tuple[str, int] | None:
        """The module that a worker imports, with a checksum of the shipped source. None if the code is pickled."""
        shipment = self._chosen()
        if shipment.by_value is not None:
            return None
        return self._module_name, zlib.crc32(pickle.dumps(sorted(shipment.sources.items())))

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickled again for each Spark job, because that is how PySpark discovers broadcast variables.
        shipment = self._chosen()
        fallback = None if shipment.fallback is None else shipment.fallback.pickle().pickled
        return _restore, (
            self.label_in_errors,
            shipment.sources,
            shipment.search_path,
            shipment.pickle().pickled,
            fallback,
        )

    def _chosen(self) -> "_Shipment":
        """Choose how to ship named code on its first use, because a command may load it before it starts Spark."""
        if self._shipment is None:
            spark = active_session()
            self._shipment = (
                self._as_import() if spark is None or imports_named_code(spark) else self._as_copy()
            )
            if (
                spark is not None
                and self._shipment.by_value is not None
                and configured_loading(spark) is None
            ):
                warn_once(
                    f"{self.label_in_errors} is pickled for the executors, so the effects of its module's top-level code, "
                    f"such as logging set-up, do not reach them. Set {USER_CODE}=import to import it there, or "
                    f"{USER_CODE}=copy to silence this warning."
                )
        return self._shipment

    def _as_import(self) -> "_Shipment":
        with importable(self._directories):
            sources = collect_sources({self._module_name})
        shipment = _Shipment(self._rebuild, None, sources, [*self._directories, *added_search_path()])
        # The top level may need the driver, for example to create a broadcast variable, or its port.
        may_use_spark = any(
            b"pyspark" in each.code or b"spark_session" in each.code for each in sources.values()
        )
        if not (may_use_spark or has_opened_port()):
            return shipment
        copy = self._as_copy(warns=False)
        return shipment if copy.by_value is None else replace(shipment, sources=copy.sources, fallback=copy)

    def _as_copy(self, warns: bool = True) -> "_Shipment":
        copied = _Shipment(partial(_identity, self.__wrapped__), self._module_name)
        for shipment in (copied, _Shipment(self._rebuild, None)):
            try:
                pickled = shipment.pickle()
            except Exception as failure:
                cause = failure
                continue
            if pickled.has_own_generator and warns:
                warn_once(
                    f"{self.label_in_errors} uses a random generator that was created on the driver. Each copy of it gets "
                    "a new seed, or every batch would get the same numbers. For a fixed seed, create the generator inside "
                    "the function."
                )
            with importable(self._directories):
                return replace(shipment, sources=collect_sources({self._module_name, *pickled.modules}))
        raise BadInput(
            f"{self.label_in_errors} cannot be sent to Spark's workers ({type(cause).__name__}: {cause}). Create "
            "connections and locks inside the function, or move them and the function to the top level of an importable "
            "module.",
            code="USER_CODE_NOT_SERIALIZABLE",
        ) from cause


class _Pickled(NamedTuple):
    pickled: bytes
    modules: set[str]
    has_own_generator: bool


@dataclass(frozen=True)
class _Shipment:
    """One way to create a user's value on a worker.

    Attributes:
        by_value: The module whose functions and classes are copied.
        fallback: Applies if the module cannot be imported on the worker.
    """

    factory: Callable[[], Any]
    by_value: str | None
    sources: Mapping[str, ModuleSource] = field(default_factory=dict)
    search_path: Sequence[str] = ()
    fallback: "_Shipment | None" = None

    def pickle(self) -> _Pickled:
        buffer = io.BytesIO()
        pickler = _ModuleTrackingPickler(buffer)
        with _REGISTRY_LOCK, pickled_by_value(self.by_value):
            pickler.dump(self.factory)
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
            _users[name] += 1
    try:
        yield
    finally:
        if registers:
            with _REGISTRY_LOCK:
                _users[name] -= 1
                if not _users[name]:
                    cloudpickle.unregister_pickle_by_value(module)


class _ModuleTrackingPickler(cloudpickle.CloudPickler):
    """Records the modules that the pickled objects come from or import, and leaves out the state of random generators."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.modules: set[str] = set()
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
        return super().reducer_override(obj)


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


def _restore(
    label: str,
    sources: Mapping[str, ModuleSource],
    search_path: Sequence[str],
    pickled: bytes,
    fallback: bytes | None,
) -> Any:
    install_sources(sources)
    sys.path[:0] = [entry for entry in search_path if entry not in sys.path]
    if fallback is not None and label in _needs_driver:
        pickled = fallback
    try:
        return pickle.loads(pickled)()
    except Exception as failure:
        is_conflict = second_import_advice(failure) is not None
        if fallback is not None and label not in _needs_driver and (is_conflict or needs_driver(failure)):
            _needs_driver.add(label)
            warning = single_import_warning(label) if is_conflict else uses_spark_warning(label)
            print(f"warning: {warning}", file=sys.stderr)
            return _restore(label, sources, search_path, pickled, fallback)
        advice = second_import_advice(failure) or (
            " The packages, files and services that its module needs must be available on every executor."
        )
        raise StoreError(
            f"{label} cannot be loaded on a Spark worker ({type(failure).__name__}: {failure}).{advice}",
            code="USER_CODE_FAILED_ON_WORKER",
        ) from failure
