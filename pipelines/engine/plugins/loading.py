"""Resolve user code that is given as a callable or as `MODULE:NAME`."""

import importlib
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any

from commitlake.pipelines.engine.plugins.awaiting import awaited
from commitlake.pipelines.engine.plugins.shipping import ShippedCode, pickled_by_value
from commitlake.pipelines.errors import BadInput

# A callable, or "MODULE:NAME" of one. The module may be in the current directory.
UserFunction = Callable[..., Any] | str
# Where modules are looked up before `sys.path`. The empty name is the current directory.
_DIRECTORIES: ContextVar[tuple[str, ...]] = ContextVar("directories", default=("",))


def load_function(option: str, target: UserFunction, others: str = "") -> Callable[..., Any]:
    """Resolve a function that will run on Spark's workers.

    The result can be called on the driver or captured by a UDF. The workers do not need the user's project.

    Args:
        option: The name of the option that supplied the function, shown in error messages.
        others: The option's other valid values, as text that precedes "MODULE:NAME" in an error message. For example,
            "round_robin, hash, random or ".

    Raises:
        BadInput: If the function cannot be imported or serialized.
    """
    if isinstance(target, ShippedCode):
        return target
    with _user_modules_importable():
        function = _resolve_callable(option, target, others)
        return ShippedCode(_label(option, target), function, _module_name(target), partial(_import, target))


def load_driver_function(option: str, target: UserFunction) -> Callable[..., Any]:
    """Resolve a function that runs on the driver. It need not be serializable, and may use UDFs from its module.

    The result is a plain function, also for an `async def` one.
    """
    with _user_modules_importable():
        function = _resolve_callable(option, target)

    @wraps(function, updated=())
    def call(*args: Any, **kwargs: Any) -> Any:
        with pickled_by_value(_module_name(target)):
            return awaited(function(*args, **kwargs))

    return call


def load_object(option: str, target: Any, *, calls_factories: bool = False) -> Any:
    """Resolve an object whose methods will run on Spark's workers. A class is instantiated without arguments.

    Args:
        target: The object, its class, or "MODULE:NAME" of either.
        calls_factories: Treat any callable like a class.

    Raises:
        BadInput: If the object cannot be imported, instantiated or serialized.
    """
    if isinstance(target, ShippedCode):
        return target
    label = _label(option, target)
    with _user_modules_importable():
        found = _resolve(option, target)
        is_factory = callable(found) if calls_factories else isinstance(found, type)
        build = partial(_instantiate if is_factory else _import, target)
        try:
            instance = build()
        except Exception as failure:
            raise BadInput(
                f"{label} cannot be instantiated without arguments ({describe_exception(failure)}).",
                code="USER_CODE_INVALID",
            ) from failure
        return ShippedCode(label, instance, _module_name(target), build)


def load_hook(target: Any) -> Any:
    """Resolve the value of `--hook` with `load_object`; None if there is no hook."""
    return None if target is None else load_object("--hook", target)


def text_of(value: Any) -> str:
    """Return `str(value)` as valid UTF-8, even if `__str__` raises or returns lone surrogates."""
    try:
        text = str(value)
    except Exception as failure:
        text = f"(str() raised {type(failure).__name__})"
    return text.encode("utf-8", "backslashreplace").decode()


def describe_exception(failure: BaseException) -> str:
    """Return the type and message of an exception raised by user code."""
    return f"{type(failure).__name__}: {text_of(failure)}"


def _resolve_callable(option: str, target: UserFunction, others: str = "") -> Callable[..., Any]:
    function = _resolve(option, target, others)
    if not callable(function):
        raise BadInput(
            f"{option} is {target!r}, which is not callable; expected a function.", code="USER_CODE_INVALID"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise BadInput(
            f"{_label(option, target)} is a generator, so a call would not run its body. Replace `yield` with `return`.",
            code="USER_CODE_INVALID",
        )
    return function


def _resolve(option: str, target: Any, others: str = "") -> Any:
    if not isinstance(target, str):
        return target
    module_name, colon, name = target.partition(":")
    if not colon:
        raise BadInput(f"{option} is {target!r}; expected {others}MODULE:NAME.", code="USER_CODE_INVALID")
    try:
        module = importlib.import_module(module_name)
    except Exception as failure:
        if isinstance(failure, ModuleNotFoundError) and f"{module_name}.".startswith(f"{failure.name}."):
            raise BadInput(
                f"{option} {target!r}: there is no module {module_name!r} in the current directory or on PYTHONPATH.",
                code="USER_CODE_NOT_FOUND",
            ) from failure
        raise BadInput(
            f"{option} {target!r}: module {module_name} cannot be imported ({describe_exception(failure)}).",
            code="USER_CODE_IMPORT_FAILED",
        ) from failure
    if not hasattr(module, name):
        raise BadInput(
            f"{option} {target!r}: module {module_name} has no function or class {name!r}.",
            code="USER_CODE_NOT_FOUND",
        )
    return getattr(module, name)


def _import(target: Any) -> Any:
    if not isinstance(target, str):
        return target
    module_name, _, name = target.partition(":")
    return getattr(importlib.import_module(module_name), name)


def _instantiate(target: Any) -> Any:
    return _import(target)()


def _module_name(target: Any) -> str:
    if isinstance(target, str):
        return target.partition(":")[0]
    if isinstance(target, partial):
        return _module_name(target.func)
    return getattr(target, "__module__", None) or "builtins"


def _label(option: str, target: Any) -> str:
    name = target if isinstance(target, str) else getattr(target, "__name__", type(target).__name__)
    return f"{option} {name}"


@contextmanager
def modules_from(directory: str) -> Iterator[None]:
    """Within the block, look for `MODULE:NAME` in a directory before the current one."""
    token = _DIRECTORIES.set((directory, *_DIRECTORIES.get()))
    try:
        yield
    finally:
        _DIRECTORIES.reset(token)


@contextmanager
def _user_modules_importable() -> Iterator[None]:
    sys.path[:0] = directories = _DIRECTORIES.get()
    try:
        yield
    finally:
        for directory in directories:
            sys.path.remove(directory)
