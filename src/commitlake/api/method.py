"""Expose an operation as a method with the operation's own signature and docstring."""

import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import Any, Concatenate, Protocol, overload

from commitlake.api.run import LibraryRun
from commitlake.pipelines.monitoring.execution.locations import enable_file_systems
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OperationResult

# The attribute of a method that calls any function as the method calls its operation.
_CALL = "_call"


class OperationTarget(Protocol):
    """A store or cluster that has operations as methods."""

    def _prepare(self, job: str, arguments: inspect.BoundArguments) -> LibraryRun:
        """Create the run for one call, and add the arguments that the target itself determines."""


class BoundOperation[**Arguments, Returned](Protocol):
    """An operation's signature without the context. `now_ms` needs an overload, as a ParamSpec cannot be extended."""

    @overload
    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Returned: ...

    @overload
    def __call__(self, *args: Any, now_ms: int | None, **kwargs: Any) -> Returned: ...


class OperationMethod[**Arguments, Result: OperationResult]:
    """Descriptor that calls `operation` with a new context. `job` is its name in `job_runs`, by default its own."""

    def __init__(
        self, operation: Callable[Concatenate[JobContext, Arguments], Result], job: str | None = None
    ) -> None:
        signature = inspect.signature(operation)
        context, *parameters = signature.parameters.values()

        def call(
            function: Callable[..., Result],
            target: OperationTarget,
            /,
            *args: Any,
            now_ms: int | None = None,
            **kwargs: Any,
        ) -> Result:
            # Bound first, so that a wrong call is a plain TypeError and not a failed run.
            bound = signature.replace(parameters=parameters).bind(*args, **kwargs)
            for name, value in bound.arguments.items():
                if isinstance(value, os.PathLike):
                    bound.arguments[name] = os.fspath(value)
            run = target._prepare(job or operation.__name__, bound)
            run.parameters = [parameter.name for parameter in public]
            if now_ms is not None:
                run.fix_clock("now_ms", now_ms)

            def invoke(context: JobContext) -> Result:
                enable_file_systems(context.spark, bound.arguments)
                return function(context, *bound.args, **bound.kwargs)

            return run.execute(invoke)

        @wraps(operation)
        def method(target: OperationTarget, *args: Any, **kwargs: Any) -> Result:
            return call(operation, target, *args, **kwargs)

        clock = inspect.Parameter("now_ms", context.KEYWORD_ONLY, default=None, annotation=int | None)
        public = [
            inspect.Parameter("self", context.kind),
            *(p for p in parameters if p.name != "cluster"),
            clock,
        ]
        method.__signature__ = signature.replace(parameters=sorted(public, key=lambda p: p.kind))  # type: ignore[attr-defined]
        self._method: Any = method
        vars(method)[_CALL] = call

    def __get__(self, target: OperationTarget | None, owner: type) -> BoundOperation[Arguments, Result]:
        return self._method.__get__(target, owner)


def call_instead(
    method: Any, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    """Call a bound `OperationMethod`, with `function` instead of its operation."""
    return getattr(method, _CALL)(function, method.__self__, *args, **kwargs)
