"""Serialize user code for Python workers that do not have the user's project.

Code is pickled by value if possible, so that it sees the module-level values computed on the driver. If it uses one that
cannot be pickled, such as a connection, each worker imports the module instead and creates its own. In both cases the
project modules that the code imports are shipped with it.
"""

import dis
import io
import pickle
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import CodeType, ModuleType
from typing import Any

from pyspark import cloudpickle

from commitlake.pipelines.engine.plugins.module_sources import (
    RUNTIME_PACKAGES,
    ModuleSource,
    collect_sources,
    install_sources,
)
from commitlake.pipelines.errors import BadInput, StoreError

# cloudpickle has one registry of by-value modules per process.
_REGISTRY_LOCK = threading.RLock()
# By module, the blocks of `pickled_by_value` that are running. Concurrent listeners may share a module.
_users = Counter[str]()


class ShippedCode:
    """A proxy for a user's function or object. Unpickling it on a worker yields the function or object itself."""

    def __init__(
        self, label: str, value: Any, module_name: str, rebuild: Callable[[], Any] | None = None
    ) -> None:
        """Choose how to serialize `value`.

        Args:
            label: Names the code in errors.
            module_name: The module that defines the code.
            rebuild: Creates the value on a worker, if the value itself cannot be pickled.

        Raises:
            BadInput: If the code cannot be serialized in any way.
        """
        self.__wrapped__ = value
        self._label = label
        itself = partial(_identity, value)
        for factory, by_value in ((itself, module_name), (rebuild or itself, None)):
            self._factory, self._by_value = factory, by_value
            try:
                _, modules = self._pickle()
            except Exception as failure:
                cause = failure
            else:
                self._sources = collect_sources({module_name, *modules})
                return
        raise BadInput(
            f"{label} cannot be sent to Spark's workers ({type(cause).__name__}: {cause}). Create connections and locks "
            "inside the function, or move them and the function to the top level of an importable module.",
            code="USER_CODE_NOT_SERIALIZABLE",
        ) from cause

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickled again for each Spark job, because that is how PySpark discovers broadcast variables.
        return _restore, (self._label, self._sources, self._pickle()[0])

    def _pickle(self) -> tuple[bytes, set[str]]:
        buffer = io.BytesIO()
        pickler = _ModuleTrackingPickler(buffer)
        with _REGISTRY_LOCK, pickled_by_value(self._by_value):
            pickler.dump(self._factory)
        return buffer.getvalue(), pickler.modules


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
    """Records the modules that the pickled objects come from or import."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.modules: set[str] = set()

    def reducer_override(self, obj: Any) -> Any:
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


def _restore(label: str, sources: Mapping[str, ModuleSource], pickled: bytes) -> Any:
    install_sources(sources)
    try:
        return pickle.loads(pickled)()
    except Exception as failure:
        raise StoreError(
            f"{label} cannot be loaded on a Spark worker ({type(failure).__name__}: {failure}). The packages, files and "
            "services that its module needs must be available on every executor.",
            code="USER_CODE_FAILED_ON_WORKER",
        ) from failure
