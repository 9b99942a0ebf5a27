"""Resolve user code that is given as a callable or as `MODULE:NAME`. It must not import PySpark."""

import errno
import importlib
import inspect
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from commitlake.pipelines.engine.plugins.awaiting import default_loop
from commitlake.pipelines.engine.plugins.exception_groups import members_of
from commitlake.pipelines.engine.plugins.greenlets import has_gevent_patches
from commitlake.pipelines.errors import BadInput

# A callable, or "MODULE:NAME" of one. The module may be in the current directory.
UserFunction = Callable[..., Any] | str
# Where modules are looked up before `sys.path`. The empty name is the current directory.
_DIRECTORIES: ContextVar[tuple[str, ...]] = ContextVar("directories", default=("",))
_INSTALLATION = tuple(
    sysconfig.get_path(name) + os.sep for name in ("stdlib", "platstdlib", "purelib", "platlib")
)
# Of a group of exceptions, this many different members are described.
_MEMBERS_NAMED = 10
# By module, the environment variables that its import has added to this process.
_added_variables: dict[str, frozenset[str]] = {}


class CodeProxy:
    """Stands for a user's function or object."""

    __wrapped__: Any

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)


def text_of(value: Any) -> str:
    """Return `str(value)` as valid UTF-8, even if `__str__` raises or returns lone surrogates."""
    try:
        text = str(value)
    except Exception as failure:
        text = f"(str() raised {type(failure).__name__})"
    return text.encode("utf-8", "backslashreplace").decode()


def describe_exception(failure: BaseException) -> str:
    """Return the type and message of an exception raised by user code.

    A group's members come first, because long errors are truncated and failures are classified by their first word.
    """
    if not isinstance(failure, BaseExceptionGroup):
        return f"{type(failure).__name__}: {text_of(failure)}"
    members = list(dict.fromkeys(map(describe_exception, members_of(failure))))
    if len(members) > _MEMBERS_NAMED:
        members[_MEMBERS_NAMED:] = [f"and {len(members) - _MEMBERS_NAMED:,} more"]
    return f"{'; '.join(members)} (in {type(failure).__name__}: {text_of(failure.message)})"


def resolve_callable(option: str, target: UserFunction, others: str = "") -> Callable[..., Any]:
    """Like `resolve`, for a function."""
    function = resolve(option, target, others)
    if not callable(function):
        raise BadInput(
            f"{option} is {target!r}, which is not callable; expected a function.", code="USER_CODE_INVALID"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise BadInput(
            f"{label_of(option, target)} is a generator, so a call would not run its body. Replace `yield` with `return`.",
            code="USER_CODE_INVALID",
        )
    return function


def resolve(option: str, target: Any, others: str = "") -> Any:
    """Import `MODULE:NAME`, or return any other target itself. Raises BadInput if that fails."""
    if not isinstance(target, str):
        return target
    module_name, colon, name = target.partition(":")
    if not colon:
        raise BadInput(f"{option} is {target!r}; expected {others}MODULE:NAME.", code="USER_CODE_INVALID")
    try:
        module = _import_module(module_name)
    except Exception as failure:
        if isinstance(failure, ModuleNotFoundError) and f"{module_name}.".startswith(f"{failure.name}."):
            beside = "beside this file, " if len(_DIRECTORIES.get()) > 1 else ""
            raise BadInput(
                f"{option} {target!r}: there is no module {module_name!r} {beside}in the current directory or on "
                "PYTHONPATH.",
                code="USER_CODE_NOT_FOUND",
            ) from failure
        raise BadInput(
            f"{option} {target!r}: module {module_name} cannot be imported ({describe_exception(failure)})."
            + import_advice(failure),
            code="USER_CODE_IMPORT_FAILED",
        ) from failure
    if not hasattr(module, name):
        raise BadInput(
            f"{option} {target!r}: module {module_name} has no function or class {name!r}.",
            code="USER_CODE_NOT_FOUND",
        )
    return getattr(module, name)


def instantiate(option: str, target: Any, calls_factories: bool = False) -> tuple[Any, bool]:
    """Resolve an object, and return it with whether it was instantiated. See `load_object`."""
    found = resolve(option, target)
    if not (callable(found) if calls_factories else isinstance(found, type)):
        return found, False
    try:
        return found(), True
    except Exception as failure:
        raise BadInput(
            f"{label_of(option, target)} cannot be instantiated without arguments ({describe_exception(failure)}).",
            code="USER_CODE_INVALID",
        ) from failure


def needs_driver(failure: BaseException) -> bool:
    """Return whether an import may have failed because only the driver has a Spark session.

    PySpark then raises an error of its own, or returns None instead of the session.
    """
    if isinstance(failure, BaseExceptionGroup):
        return any(map(needs_driver, failure.exceptions))
    frames = (frame for frame, _ in traceback.walk_tb(failure.__traceback__))
    in_spark = any(frame.f_globals.get("__name__", "").startswith("pyspark") for frame in frames)
    is_none = isinstance(failure, AttributeError) and failure.obj is None and "pyspark" in sys.modules
    return in_spark or is_none or (failure.__cause__ is not None and needs_driver(failure.__cause__))


def import_advice(failure: BaseException) -> str:
    """Return the remedy for a failed import, after a space. It is empty if none is known."""
    if isinstance(failure, BaseExceptionGroup):
        return "".join(dict.fromkeys(map(import_advice, members_of(failure))))
    if isinstance(failure, OSError) and failure.errno in (errno.EADDRINUSE, errno.EWOULDBLOCK, errno.EEXIST):
        return (
            " Its top-level code runs in several processes, and only one can hold a port or a lock. Catch the OSError in "
            'that code, or move the code under `if __name__ == "__main__":`.'
        )
    if isinstance(failure, RuntimeError) and text_of(failure) == "no running event loop":
        return " Create its async client in the first call, and keep it in a global variable."
    if isinstance(failure, RuntimeError) and "un-acquired lock" in text_of(failure) and has_gevent_patches():
        return (
            " A process that already has threads, such as the driver, cannot take gevent's patches. Apply them only where "
            "the calls run: `if pyspark.TaskContext.get(): monkey.patch_all()`."
        )
    return "" if failure.__cause__ is None else import_advice(failure.__cause__)


def added_variables(module_name: str) -> frozenset[str]:
    """Return the names of the environment variables that `resolve` has added by importing a module."""
    return _added_variables.get(module_name, frozenset())


def _import_module(name: str) -> Any:
    before, is_new = set(os.environ), name not in sys.modules
    with default_loop():  # some clients look up the loop when they are created
        module = importlib.import_module(name)
    if is_new:
        _added_variables[name] = frozenset(os.environ) - before
    return module


def module_name_of(target: Any) -> str:
    if isinstance(target, str):
        return target.partition(":")[0]
    if isinstance(target, partial):
        return module_name_of(target.func)
    return getattr(target, "__module__", None) or "builtins"


def label_of(option: str, target: Any) -> str:
    name = target if isinstance(target, str) else getattr(target, "__name__", type(target).__name__)
    return f"{option} {name}"


@contextmanager
def modules_from(*directories: str) -> Iterator[None]:
    """Within the block, look for `MODULE:NAME` in some directories before the current one."""
    token = _DIRECTORIES.set((*directories, *_DIRECTORIES.get()))
    try:
        yield
    finally:
        _DIRECTORIES.reset(token)


def user_directories() -> list[str]:
    """Return the absolute directories in which `MODULE:NAME` is looked up before `sys.path`."""
    return [os.path.abspath(each) for each in _DIRECTORIES.get()]


def added_search_path() -> list[str]:
    """Return the entries of `sys.path` that are not part of this Python installation, such as those of `--py-files`."""
    entries = dict.fromkeys(os.path.abspath(entry) for entry in list(sys.path))
    return [
        entry for entry in entries if os.path.exists(entry) and not (entry + os.sep).startswith(_INSTALLATION)
    ]


@contextmanager
def importable(directories: Sequence[str] | None = None) -> Iterator[None]:
    """Within the block, modules can be imported from the user's directories."""
    sys.path[:0] = directories = directories or user_directories()
    try:
        yield
    finally:
        for directory in directories:
            sys.path.remove(directory)
