"""Reword an operation's messages for Python callers, who pass arguments instead of command-line options."""

import re
from collections.abc import Collection
from dataclasses import fields

from commitlake.pipelines.messaging.inputs.options import InputOptions

# Options whose argument has another name. The first name that the method accepts applies.
_RENAMED = {
    "check_timeout": ("check_timeout_seconds",),
    "column": ("columns",),
    "from": ("from_", "source"),
    "input": ("messages", "requests"),
    "max": ("max_messages",),
    "now": ("now_ms",),
    "set": ("settings",),
    "topic": ("topics",),
    "wait": ("wait_seconds",),
    "wait_for_replicas": ("wait_for_replicas_ms",),
}
_INPUT_OPTIONS = frozenset(field.name for field in fields(InputOptions))
# Quoted text matches first and is kept: backticks hold commands to run in a shell, and other quotes hold users' values.
_QUOTED_OR_OPTION = re.compile(
    r"""`[^`]*`|"[^"\n]*"|(?<!\w)'[^'\n]*'|(?<![\w/-])--([a-z]+(?:-[a-z]+)*)(?![\w-])"""
)


def with_argument_names(message: str, parameters: Collection[str]) -> str:
    """Replace each option in the message by the corresponding parameter of the method, if it has one.

    >>> with_argument_names("--batch-id is in use. Run `commitlake sql --now 1`.", ["batch_id", "now_ms"])
    '`batch_id` is in use. Run `commitlake sql --now 1`.'
    """

    def renamed(found: re.Match[str]) -> str:
        if found[1] is None:
            return found[0]
        option = found[1].replace("-", "_")
        for name in (option, *_RENAMED.get(option, ())):
            if name in parameters:
                return f"`{name}`"
            if "input_options" in parameters and name in _INPUT_OPTIONS:
                return f"`input_options.{name}`"
        return found[0]

    return _QUOTED_OR_OPTION.sub(renamed, message)
