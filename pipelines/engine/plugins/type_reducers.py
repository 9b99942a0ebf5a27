"""Pickle the parts of annotations and dataclasses that cloudpickle cannot pickle by value."""

import dataclasses
from annotationlib import Format, ForwardRef, call_evaluate_function
from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any, NewType, TypeAliasType, get_args, get_origin

from pyspark import cloudpickle


def _reduce_forward_reference(reference: ForwardRef) -> Any:
    """Keep only its text, because it may hold all globals of its module."""
    create = partial(ForwardRef, module=reference.__forward_module__, is_class=reference.__forward_is_class__)
    return create, (reference.evaluate(format=Format.STRING),)


def _reduce_new_type(new_type: Any) -> Any:
    if not _is_by_value(new_type):
        return new_type.__reduce__()
    return NewType, (new_type.__name__, new_type.__supertype__), vars(new_type)


def _reduce_alias(alias: TypeAliasType) -> Any:
    """A recursive alias cannot be created from its value, so it is imported."""
    if not _is_by_value(alias) or _is_recursive(alias):
        return alias.__reduce__()
    return partial(TypeAliasType, type_params=alias.__type_params__), (alias.__name__, _value_of(alias))


def _is_by_value(definition: Any) -> bool:
    modules = {"__main__", *cloudpickle.list_registry_pickle_by_value()}
    return any(f"{definition.__module__}.".startswith(f"{name}.") for name in modules)


def _value_of(alias: TypeAliasType) -> Any:
    return call_evaluate_function(alias.evaluate_value, Format.FORWARDREF)


def _is_recursive(part: Any, enclosing: tuple[TypeAliasType, ...] = ()) -> bool:
    if isinstance(part, TypeAliasType):
        return _is_by_value(part) and (
            part in enclosing or _is_recursive(_value_of(part), (*enclosing, part))
        )
    parts = part if isinstance(part, list) else (get_origin(part), *get_args(part))
    return any(_is_recursive(each, enclosing) for each in parts if each is not part)


# Entries for `copyreg.dispatch_table`.
REDUCERS: dict[type, Callable[[Any], Any]] = {
    ForwardRef: _reduce_forward_reference,
    NewType: _reduce_new_type,
    TypeAliasType: _reduce_alias,
    # Validators compare a field's default with MISSING by identity.
    type(dataclasses.MISSING): lambda _: (resolve_name, ("dataclasses:MISSING",)),
}
