"""Decide from a user's function whether it takes an optional argument, such as a listener's context.

A parameter with a default may be meant for that argument, or be the user's own: `listen(message, context=None)` wants the
context, and `ship(message, dry_run=False)` does not. If it could be either, a default of None gets the argument and any
other default is kept, with a warning.
"""

import dis
import inspect
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, fields
from functools import partial
from inspect import Parameter
from types import CodeType
from typing import Any

from commitlake.pipelines.engine.plugins.names import CodeProxy
from commitlake.pipelines.engine.plugins.notices import warn_once
from commitlake.pipelines.errors import BadInput

Function = Callable[..., Any]
# Where a function takes an optional argument: at a position, by a keyword, or not at all.
Slot = int | str | None

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_BY_KEYWORD = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
_CONTEXT_NAME = re.compile(r"_*((consumer?|filter|message|msg)_?)?(context|ctx|cxt)_*|_+", re.IGNORECASE)
_UNTYPED_WORDS = {"typing", "Optional", "Union", "None", "NoneType", "Any", "object", "class"}
_MAX_DECORATORS = 10
# Prefixes of the instructions that load a variable, that load anything by name, and that use a value without passing it on.
_LOCAL_LOADS = ("LOAD_FAST", "LOAD_DEREF", "STORE_FAST_LOAD_FAST")
_NAMING = (*_LOCAL_LOADS, "LOAD_GLOBAL", "LOAD_ATTR")
_INSPECTING = ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR", "POP_JUMP", "TO_BOOL")


@dataclass(frozen=True)
class OptionalArgument:
    """An argument that follows the required ones if the user's function has a parameter for it.

    Attributes:
        position: The number of required arguments.
        name: A parameter name that always gets the argument.
        is_declared: Returns whether a parameter is explicitly meant for the argument, wherever it stands.
        is_meant: Judges any other parameter with a default at `position`, given the attributes that the function uses,
            as `variable.attribute` or, if it assigns to that, `variable.attribute=`. A use that may reach the variable
            through an alias is `variable.attribute?`. Returns None if it cannot tell.
    """

    position: int
    name: str
    is_declared: Callable[[Parameter], bool]
    is_meant: Callable[[Parameter, tuple[str, ...]], bool | None]


def context_argument(context_type: type, *telling_fields: str) -> OptionalArgument:
    """Describe a context that follows a message. A parameter whose `telling_fields` are used is that context."""

    def is_declared(parameter: Parameter) -> bool:
        types = _annotated_types(parameter)
        if context_type.__name__ in types or isinstance(parameter.default, context_type):
            return True
        if parameter.kind == Parameter.KEYWORD_ONLY and parameter.default is not Parameter.empty:
            return False
        return (
            not types and _is_placeholder(parameter.default) and bool(_CONTEXT_NAME.fullmatch(parameter.name))
        )

    def is_meant(parameter: Parameter, used_names: tuple[str, ...]) -> bool | None:
        telling_uses = {f"{parameter.name}.{field}{use}" for field in telling_fields for use in ("", "=")}
        if _is_placeholder(parameter.default) and telling_uses & set(used_names):
            return True
        # An annotation may name the user's own alias or protocol for the context.
        types = _annotated_types(parameter)
        is_open = _is_placeholder(parameter.default) and (
            not types
            or any(re.search("context|ctx", each, re.IGNORECASE) for each in types)
            or any(f"{parameter.name}.{each.name}" in used_names for each in fields(context_type))
            or any(f"{parameter.name}.{field}?" in used_names for field in telling_fields)
        )
        return None if is_open or _CONTEXT_NAME.fullmatch(parameter.name) else False

    return OptionalArgument(1, "context", is_declared, is_meant)


def find_slot(
    option: str, function: Function, argument: OptionalArgument, warn: Callable[[str], None] = warn_once
) -> Slot:
    """Return where a function takes an optional argument, and warn if its signature is ambiguous.

    Raises:
        BadInput: If the signature does not fit the arguments.
    """
    finding = _find(function, argument, _MAX_DECORATORS)
    slot, parameter = finding.slot, finding.own_default
    if finding.is_ambiguous and parameter is not None:
        slot = argument.position if parameter.default is None else None
        warn(
            f"The parameter `{parameter.name}` of {option} "
            f"{'keeps its default' if slot is None else f'gets the {argument.name}'}, which may not be what you meant. To "
            f"receive the {argument.name}, declare the parameter as `{argument.name}=None`. To keep its default, put `*,` "
            "before it."
        )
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
    signature = _own_signature(_unshipped(function))
    try:
        if signature is not None:
            signature.bind(*[None] * count, **dict.fromkeys(keywords))
    except TypeError as failure:
        raise BadInput(
            f"{option} cannot be called with {count} argument{'s' * (count != 1)} ({failure}).",
            code="USER_CODE_INVALID",
        ) from failure


@dataclass(frozen=True)
class _Finding:
    """Where one function takes the argument.

    Attributes:
        is_declared: The parameter is explicitly meant for the argument.
        own_default: The parameter at the argument's position, if that has a default of its own.
        is_ambiguous: That parameter may or may not be meant for the argument.
    """

    slot: Slot
    is_declared: bool = False
    own_default: Parameter | None = None
    is_ambiguous: bool = False


def _find(function: Function, argument: OptionalArgument, depth: int) -> _Finding:
    function, position = _unshipped(function), argument.position
    signature = _own_signature(function)
    parameters = [] if signature is None else list(signature.parameters.values())
    body, bound = _body(function)
    wrapped = getattr(body, "__wrapped__", None)
    finding = _find_in(parameters, argument, body)
    is_hidden = signature is None or (
        sum(each.kind in _POSITIONAL for each in parameters) <= position
        and any(each.kind == Parameter.VAR_POSITIONAL for each in parameters)
    )
    if finding.is_declared or not depth or not (is_hidden or (finding.is_ambiguous and wrapped)):
        return finding
    if wrapped is not None:
        inner: list[Function] = [partial(wrapped, *[None] * bound, **getattr(function, "keywords", {}))]
    else:
        inner = list(_forwarded_to(function, body, bound))
    findings = [_find(each, argument, depth - 1) for each in inner]
    return _agreed(findings) if findings else _Finding(None if signature is None else position)


def _find_in(parameters: list[Parameter], argument: OptionalArgument, body: Any) -> _Finding:
    position = argument.position
    positional = [each for each in parameters if each.kind in _POSITIONAL]
    following = positional[position] if position < len(positional) else None
    if following is not None and (following.default is Parameter.empty or argument.is_declared(following)):
        return _Finding(position, argument.is_declared(following))
    for parameter in parameters[min(position, len(positional)) :]:
        if parameter.kind in _BY_KEYWORD and argument.is_declared(parameter):
            return _Finding(parameter.name, is_declared=True)
    if following is None:
        return _Finding(None)
    is_meant = argument.is_meant(following, _used_names(body))
    if is_meant:
        return _Finding(position, is_declared=True)
    return _Finding(None, own_default=following, is_ambiguous=is_meant is None)


def _used_names(body: Any) -> tuple[str, ...]:
    if not isinstance(code := getattr(body, "__code__", None), CodeType):
        return ()
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    names = []
    for load, use, following in zip(instructions, instructions[1:], instructions[2:], strict=False):
        if load.opname.startswith(_LOCAL_LOADS):
            variable = _operands(load)[-1]
            if use.opname == "LOAD_ATTR":
                names.append(f"{variable}.{use.argval}")
            elif use.opname == "STORE_ATTR":
                names.append(f"{variable}.{use.argval}=")
            elif use.opname == "COPY" and following.opname == "LOAD_ATTR":  # as in `+=`
                names.append(f"{variable}.{following.argval}=")
    return (*names, *_aliased_uses(instructions))


def _aliased_uses(instructions: list[dis.Instruction]) -> Iterator[str]:
    """Yield `variable.attribute?` for each variable whose value may have reached the owner of an attribute.

    A name counts as an alias of every variable whose value the expression that is assigned to it uses.
    """
    sources, in_expression = defaultdict[str, set[str]](set), set[str]()
    for previous, each, following in zip(instructions, instructions[1:], instructions[2:], strict=False):
        kind = each.opname
        if kind in ("LOAD_ATTR", "STORE_ATTR"):
            yield from (f"{variable}.{each.argval}?" for variable in in_expression)
            if previous.opname.startswith(_NAMING):
                yield from (f"{variable}.{each.argval}?" for variable in sources[_operands(previous)[-1]])
        if kind.startswith("STORE_") and each.argval is not None:
            sources[_operands(each)[0]] |= in_expression
        if kind.startswith("STORE_") or (kind == "POP_TOP" and "JUMP" not in previous.opname):
            in_expression = set()
        if kind.startswith(_NAMING):
            loaded = _operands(each)[kind.startswith("STORE_") :]
            for name in loaded[:-1] if following.opname.startswith(_INSPECTING) else loaded:
                in_expression |= sources[name] | ({name} if kind.startswith(_LOCAL_LOADS) else set())


def _operands(instruction: dis.Instruction) -> tuple[str, ...]:
    """Return the names in an instruction. From Python 3.13 on, it can have two."""
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)


def _agreed(findings: list[_Finding]) -> _Finding:
    """Combine the findings for the functions that a decorator refers to. One is the user's, and any others are helpers."""
    declared = [each for each in findings if each.is_declared]
    takers = [each for each in findings if each.slot is not None]
    keepers = [each for each in findings if each.own_default is not None]
    if takers and keepers and not declared:
        return _Finding(None, own_default=keepers[0].own_default, is_ambiguous=True)
    return (declared or takers or sorted(keepers, key=lambda each: not each.is_ambiguous) or findings)[0]


def _body(function: Any) -> tuple[Any, int]:
    """Return the plain function behind a partial, method or callable object, and how many arguments are bound to it."""
    if isinstance(function, partial):
        body, bound = _body(function.func)
        return body, bound + len(function.args)
    if inspect.ismethod(function):
        body, bound = _body(function.__func__)
        return body, bound + 1
    if not hasattr(function, "__wrapped__") and inspect.isfunction(type(function).__call__):
        return type(function).__call__, 1
    return function, 0


def _forwarded_to(function: Function, body: Any, bound: int) -> Iterator[Function]:
    """Yield the functions to which a wrapper without `functools.wraps` may pass on its `*args`."""
    if not inspect.isfunction(body) or not any(map(_unpacks_arguments, _code_objects(body.__code__))):
        return
    enclosed = []
    for cell in body.__closure__ or ():
        with suppress(ValueError):  # the variable is unbound
            enclosed.append(cell.cell_contents)
    names = [name for code in _code_objects(body.__code__) for name in code.co_names]
    owner = function
    while isinstance(owner, partial):
        owner = owner.func
    attributes = getattr(getattr(owner, "__self__", owner), "__dict__", {})
    keywords = getattr(function, "keywords", {})
    for values, leading in (
        (enclosed, bound),
        ([attributes.get(name) for name in names], 0),
        ([body.__globals__.get(name) for name in names], 0),
    ):
        found: list[Any] = [each for each in values if each is not body and _is_python_function(each)]
        if found:
            yield from (partial(each, *[None] * leading, **keywords) for each in found)
            return


def _is_python_function(value: Any) -> bool:
    if not callable(value) or isinstance(value, type):
        return False
    body = _body(value)[0]
    return inspect.isfunction(body) or hasattr(body, "__wrapped__")


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)


def _unpacks_arguments(code: CodeType) -> bool:
    return any(instruction.opname == "CALL_FUNCTION_EX" for instruction in dis.get_instructions(code))


def _unshipped(function: Function) -> Function:
    return function.__wrapped__ if isinstance(function, CodeProxy) else function


def _own_signature(function: Function) -> inspect.Signature | None:
    """Return the signature of the outermost function. Some built-in functions have none."""
    for evaluates_annotations in (True, False):
        with suppress(Exception):
            return inspect.signature(function, follow_wrapped=False, eval_str=evaluates_annotations)
    return None


def _is_placeholder(default: Any) -> bool:
    return default is None or default is ... or default is Parameter.empty or type(default) is object


def _annotated_types(parameter: Parameter) -> set[str]:
    if parameter.annotation is Parameter.empty:
        return set()
    return set(re.findall(r"\w+", str(parameter.annotation))) - _UNTYPED_WORDS


def _may_take_sharding_key(parameter: Parameter, _: object) -> bool | None:
    if parameter.default is None or re.fullmatch(r"_*(arg|argument|key|shard_key)?", parameter.name):
        return True
    return False if isinstance(parameter.default, bool) else None


SHARDING_KEY = OptionalArgument(
    2, "sharding_key", lambda each: each.name == "sharding_key", _may_take_sharding_key
)
