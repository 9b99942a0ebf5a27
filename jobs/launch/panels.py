"""Arrange the options of a command's help: the common ones first, and the others under headings."""

import inspect
from collections.abc import Callable, Mapping
from copy import copy
from typing import Annotated, Any, get_args

# The heading of the options that are listed first.
FIRST = None


def in_panels[Command: Callable[..., Any]](panels: Mapping[str | None, str]) -> Callable[[Command], Command]:
    """List a job's options in this order. Apply it right below `@job`. Other options follow, under their own headings.

    Args:
        panels: By heading, the names of parameters, separated by spaces.
    """

    def arrange(function: Command) -> Command:
        signature = inspect.signature(function, eval_str=True)
        others = dict(signature.parameters)
        run = others.pop("run")
        listed = [
            _under(heading, others.pop(name)) for heading, names in panels.items() for name in names.split()
        ]
        options = [each.replace(kind=each.KEYWORD_ONLY) for each in (*listed, *others.values())]
        function.__signature__ = signature.replace(parameters=[run, *options])  # type: ignore[attr-defined]
        return function

    return arrange


def _under(heading: str | None, parameter: inspect.Parameter) -> inspect.Parameter:
    kind, shared = get_args(parameter.annotation)
    option = copy(shared)  # other commands may have the same option
    option.rich_help_panel = heading
    return parameter.replace(annotation=Annotated[kind, option])
