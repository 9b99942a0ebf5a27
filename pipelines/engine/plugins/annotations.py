"""Keep the annotations of classes and functions that are pickled by value.

Python 3.14 evaluates annotations on first use. cloudpickle drops those of a class, so a validator would see no fields. It
fails on those of a function if they cannot be evaluated, such as a name imported under `TYPE_CHECKING`.
"""

import ast
import gc
import re
import sys
from annotationlib import Format, ForwardRef, annotations_to_string, get_annotations
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints, is_protocol

# The attribute of a class that holds its AnnotationCarrier.
CARRIER = "__commitlake_annotations__"
_FIELD_TABLES = ("__dataclass_fields__", "__pydantic_fields__", "__attrs_attrs__")


class AnnotationCarrier:
    """A class attribute that restores its class's annotations when it is unpickled with that class."""

    def __init__(self, owner: type) -> None:
        self._owner = owner

    def __reduce__(self) -> tuple[Any, ...]:
        owner, annotations = self._owner, _annotations_of(self._owner)
        referenced = _referenced_globals(owner, annotations)
        if hasattr(
            owner, "__required_keys__"
        ):  # a TypedDict's subclass inherits its annotations, but no attribute
            with suppress(Exception):
                annotations = get_type_hints(owner, include_extras=True)
        return _restore, (owner, annotations, referenced)


def needs_carrier(owner: type) -> bool:
    # The attribute would become a member of every protocol that extends this one.
    return not is_protocol(owner) and any(_annotations_of(each) for each in owner.__mro__)


def prepare_module(name: str) -> None:
    """Prepare a module's classes and functions for PySpark's own pickler, which has no hook for them.

    Classes get a carrier. A function's annotations become text if they cannot be evaluated.
    """
    # The module's namespace would miss those that only a decorator, a container or a closure refers to.
    for each in gc.get_objects():
        if type(each) is not FunctionType and not issubclass(type(each), type):
            continue
        if not f"{getattr(each, '__module__', '')}.".startswith(f"{name}."):
            continue
        is_class = isinstance(each, type)
        if is_class and needs_carrier(each):
            type.__setattr__(each, CARRIER, AnnotationCarrier(each))  # a metaclass may forbid assignments
        # A generated method, such as the `__new__` of a NamedTuple, belongs to no module.
        for member in list(vars(each).values()) if is_class else [each]:
            function = member.__func__ if type(member) is staticmethod else member
            if type(function) is FunctionType and not _can_evaluate(function):
                function.__annotations__ = get_annotations(function, format=Format.STRING)


def with_picklable_annotations(function: FunctionType) -> FunctionType:
    """Return a function, or a copy with annotations as text if they cannot be evaluated."""
    if _can_evaluate(function):
        return function
    copy = FunctionType(
        function.__code__,
        function.__globals__,
        function.__name__,
        function.__defaults__,
        function.__closure__,
        function.__kwdefaults__,
    )
    copy.__module__ = function.__module__
    copy.__qualname__ = function.__qualname__
    copy.__doc__ = function.__doc__
    copy.__annotations__ = get_annotations(function, format=Format.STRING)
    vars(copy).update(vars(function))
    return copy


def _can_evaluate(function: FunctionType) -> bool:
    try:
        get_annotations(function)
    except Exception:
        return False
    return True


def _annotations_of(owner: type) -> dict[str, Any]:
    with suppress(Exception):
        return get_annotations(owner)
    with suppress(ValueError):  # a proxy class may define `__annotations__` as a property
        return get_annotations(owner, format=Format.STRING)
    return {}


def _referenced_globals(owner: type, annotations: dict[str, Any]) -> dict[str, Any]:
    """Return the globals that a record class names in quoted annotations or forward references.

    Validators look them up in the class's module, which the worker has not imported, and among the class's attributes.
    Other classes get none, because their attributes may be read as data.
    """
    if not (issubclass(owner, (dict, tuple)) or any(hasattr(owner, name) for name in _FIELD_TABLES)):
        return {}
    # A dataclass and a pydantic model keep the references that were undefined when the class was created.
    types = [*annotations.values(), *(each.type for each in getattr(owner, _FIELD_TABLES[0], {}).values())]
    if getattr(owner, "__pydantic_complete__", True) and not any(map(_has_reference, types)):
        return {}
    namespace = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    return {
        name: namespace[name]
        for base in owner.__mro__
        if base.__module__ == owner.__module__
        for text in get_annotations(base, format=Format.STRING).values()
        for name in _names_in(text, namespace)
        if name in namespace and not hasattr(owner, name)
    }


def _has_reference(annotation: Any) -> bool:
    if isinstance(annotation, str | ForwardRef):
        return True
    origin, arguments = get_origin(annotation), get_args(annotation)
    return origin is not Literal and any(
        map(_has_reference, arguments[:1] if origin is Annotated else arguments)
    )


def _names_in(annotation: str, namespace: dict[str, Any]) -> Iterator[str]:
    with suppress(SyntaxError):  # an annotation may be any text
        for node in ast.walk(ast.parse(annotation, mode="eval")):
            if isinstance(node, ast.Name):
                yield node.id
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):  # as in list["Order"]
                words = re.findall(r"\w+", node.value)
                yield from (word for word in words if isinstance(namespace.get(word), type))


def _restore(owner: type, annotations: dict[str, Any], referenced: dict[str, Any]) -> AnnotationCarrier:
    # Not `__annotations__`, which a subclass of a TypedDict would not inherit.
    owner.__annotate__ = partial(_annotate, annotations)
    for name, value in referenced.items():
        setattr(owner, name, value)
    return AnnotationCarrier(owner)


def _annotate(annotations: dict[str, Any], format: Format) -> dict[str, Any]:
    return annotations_to_string(annotations) if format == Format.STRING else dict(annotations)
