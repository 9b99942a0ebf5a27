"""Load user code on the driver, to call it there or to send it to Spark's workers."""

import importlib
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

from commitlake.pipelines.engine.plugins.annotations import prepare_module
from commitlake.pipelines.engine.plugins.awaiting import awaited
from commitlake.pipelines.engine.plugins.names import (
    UserFunction,
    importable,
    instantiate,
    module_name_of,
    resolve_callable,
    user_directories,
)
from commitlake.pipelines.engine.plugins.shipping import ShippedCode, pickled_by_value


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
    with importable():
        function = resolve_callable(option, target, others)
    return ShippedCode(option, target, function, partial(_import, target))


def load_driver_function(option: str, target: UserFunction) -> Callable[..., Any]:
    """Resolve a function that runs on the driver. It need not be serializable, and may use UDFs from its module.

    The result is a plain function, also for an `async def` one.
    """
    with importable():
        function = resolve_callable(option, target)
    module_name, directories = module_name_of(target), user_directories()
    prepare_once = cache(partial(prepare_module, module_name))

    @wraps(function, updated=())
    def call(*args: Any, **kwargs: Any) -> Any:
        prepare_once()
        # The call may import further modules, and so may the processes that it starts.
        with importable(directories), pickled_by_value(module_name):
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
    with importable():
        instance, is_new = instantiate(option, target, calls_factories)
    return ShippedCode(option, target, instance, partial(_instantiate if is_new else _import, target))


def load_hook(target: Any) -> Any:
    """Resolve the value of `--hook` with `load_object`; None if there is no hook."""
    return None if target is None else load_object("--hook", target)


def _import(target: Any) -> Any:
    if not isinstance(target, str):
        return target
    module_name, _, name = target.partition(":")
    return getattr(importlib.import_module(module_name), name)


def _instantiate(target: Any) -> Any:
    return _instance_of(_import(target)) if isinstance(target, str) else target()


@cache
def _instance_of(factory: Callable[[], Any]) -> Any:
    """An instance lasts as long as its module, and with it the connections that it holds."""
    return factory()
