"""Decide from a function's signature whether it gets an optional argument: a context, or a selector's sharding key.

A parameter gets the argument if it is required and follows the other arguments, or if it is declared for it. Any other
parameter keeps its default, as in `ship(message, dry_run=False)`. A signature that could mean either is refused.
"""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from inspect import Parameter
from typing import Any

from commitlake.pipelines.engine.plugins.names import CodeProxy
from commitlake.pipelines.errors import BadInput

Function = Callable[..., Any]
# Where a function takes an optional argument: at a position, by a keyword, or not at all.
Slot = int | str | None

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_BY_KEYWORD = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
_UNTYPED_WORDS = {"typing", "Optional", "Union", "None", "NoneType", "Any", "object", "class"}


@dataclass(frozen=True)
class OptionalArgument:
    """An argument that follows the required ones if the user's function has a parameter for it.

    Attributes:
        position: The number of required arguments.
        name: The parameter name that errors suggest.
        is_declared: Judges a parameter, given whether it is the one at `position`. Returns None if it is ambiguous.
        fills_next: Judges the default of the parameter at `position`, if none is declared. Returns None if it is ambiguous.
    """

    position: int
    name: str
    is_declared: Callable[[Parameter, bool], bool | None]
    fills_next: Callable[[Parameter], bool | None]


def context_argument(context_type: type) -> OptionalArgument:
    """Describe the context that follows a message. A parameter is declared for it by its name or its annotation."""

    def is_declared(parameter: Parameter, is_next: bool) -> bool | None:
        types, default = _annotated_types(parameter), parameter.default
        if context_type.__name__ in types or isinstance(default, context_type):
            return True
        if parameter.name not in ("context", "ctx"):
            return False
        if default is Parameter.empty:
            return True
        is_placeholder = default is None or default is ... or type(default) is object
        return True if is_placeholder and parameter.kind in _POSITIONAL and (is_next or not types) else None

    def fills_next(parameter: Parameter) -> bool | None:
        types = _annotated_types(parameter)
        # An annotation may name the user's own alias or protocol for the context.
        may_be_context = not types or any(re.search("context|ctx", each, re.IGNORECASE) for each in types)
        return None if parameter.default is None and may_be_context else False

    return OptionalArgument(1, "context", is_declared, fills_next)


def _fills_third(parameter: Parameter) -> bool | None:
    if parameter.default is None:
        return True
    # Keeping the default of `key=""` would send all messages to one queue.
    return None if parameter.name.strip("_") in ("arg", "argument", "key", "shard_key") else False


SHARDING_KEY = OptionalArgument(2, "sharding_key", lambda each, _: each.name == "sharding_key", _fills_third)


def find_slot(option: str, function: Function, argument: OptionalArgument) -> Slot:
    """Return where a function takes an optional argument.

    Raises:
        BadInput: If the signature is ambiguous, or does not fit the arguments.
    """
    function = _unshipped(function)
    parameters, bound = _parameters(function, argument.position)
    if _hides_parameters(parameters, argument.position) and not inspect.isbuiltin(function):
        raise BadInput(
            f"{option} takes `*args`, which does not show whether it wants the {argument.name}. Name its parameters, or "
            "use `functools.wraps` in its decorator.",
            code="USER_CODE_INVALID",
        )
    slot = _slot_in(option, parameters, bound, argument)
    keywords = [slot] if isinstance(slot, str) else []
    expect_arguments(option, function, argument.position + isinstance(slot, int), *keywords)
    return slot


def with_slot(function: Function, slot: Slot) -> Function:
    """Adapt a function so that it takes the optional argument last, whether or not it uses it."""
    if slot is None:
        return lambda *arguments: function(*arguments[:-1])
    if isinstance(slot, str):
        return lambda *arguments: function(*arguments[:-1], **{slot: arguments[-1]})
    return function


def expect_arguments(option: str, function: Function, count: int, *keywords: str) -> None:
    """Raise BadInput if every call with these arguments would fail before the function runs."""
    signature = signature_of(_unshipped(function), follow_wrapped=False)
    try:
        if signature is not None:
            signature.bind(*[None] * count, **dict.fromkeys(keywords))
    except TypeError as failure:
        raise BadInput(
            f"{option} cannot be called with {count} argument{'s' * (count != 1)} ({failure}).",
            code="USER_CODE_INVALID",
        ) from failure


def _slot_in(
    option: str, parameters: list[Parameter], bound: Collection[str], argument: OptionalArgument
) -> Slot:
    def ambiguous(parameter: Parameter, to_keep: str) -> BadInput:
        return BadInput(
            f"The parameter `{parameter}` of {option} is ambiguous. To receive the {argument.name}, write "
            f"`{argument.name}=None`, with no `*` before it. To keep its default, {to_keep}.",
            code="USER_CODE_INVALID",
        )

    position = argument.position
    positional = [each for each in parameters if each.kind in _POSITIONAL]
    optional = [each for each in parameters[min(position, len(positional)) :] if each.name not in bound]
    following = (
        positional[position]
        if position < len(positional) and positional[position].name not in bound
        else None
    )
    if following is not None and following.default is Parameter.empty:
        return position
    for parameter in (each for each in optional if each is following or each.kind in _BY_KEYWORD):
        if (is_declared := argument.is_declared(parameter, parameter is following)) is None:
            raise ambiguous(parameter, "give it another name")
        if is_declared:
            return position if parameter is following else parameter.name
    if following is None:
        return None
    if (is_filled := argument.fills_next(following)) is None:
        raise ambiguous(following, "put `*,` before it")
    return position if is_filled else None


def _parameters(function: Function, position: int) -> tuple[list[Parameter], set[str]]:
    """Return a function's parameters, and those of them that a partial has bound by keyword.

    A decorator that only passes on its `*args` has the parameters of the function that it wraps.
    """
    bound, leading = set[str](), 0
    while True:
        if isinstance(function, partial):
            bound, leading, function = (
                bound | {*function.keywords},
                leading + len(function.args),
                function.func,
            )
        elif inspect.ismethod(function):
            leading, function = leading + 1, function.__func__
        elif not hasattr(function, "__wrapped__") and inspect.isfunction(type(function).__call__):
            leading, function = leading + 1, type(function).__call__
        else:
            signature = signature_of(function, follow_wrapped=False)
            parameters = [] if signature is None else list(signature.parameters.values())
            is_hidden = signature is None or _hides_parameters(parameters, leading + position)
            if not (is_hidden and hasattr(function, "__wrapped__")):
                return parameters[min(leading, sum(each.kind in _POSITIONAL for each in parameters)) :], bound
            function = function.__wrapped__  # type: ignore[attr-defined]


def _hides_parameters(parameters: list[Parameter], position: int) -> bool:
    """Return whether an argument at this position would go to `*args`."""
    return any(each.kind == Parameter.VAR_POSITIONAL for each in parameters[: position + 1])


def _unshipped(function: Function) -> Function:
    return function.__wrapped__ if isinstance(function, CodeProxy) else function


def signature_of(function: Function, *, follow_wrapped: bool = True) -> inspect.Signature | None:
    """Return the signature of a user's function. Some built-in functions have none.

    If an annotation cannot be evaluated, such as a name imported under `TYPE_CHECKING`, all annotations are text.
    """
    with suppress(Exception):
        return inspect.signature(function, follow_wrapped=follow_wrapped, eval_str=True)
    with suppress(TypeError, ValueError):
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)
    return None


def accepts_arguments(function: Function, count: int) -> bool:
    """Return False if the signature shows that a call with so many positional arguments would fail."""
    try:
        if signature := signature_of(function):
            signature.bind(*[None] * count)
    except TypeError:
        return False
    return True


def _annotated_types(parameter: Parameter) -> set[str]:
    if parameter.annotation is Parameter.empty:
        return set()
    return set(re.findall(r"\w+", str(parameter.annotation))) - _UNTYPED_WORDS
