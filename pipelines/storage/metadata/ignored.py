"""Describe topic and group options that are stored for RocketMQ compatibility but have no effect."""

from collections.abc import Mapping, Sequence

MAX_NAMES_LISTED = 5


def describe_ignored(options_by_name: Mapping[str, Sequence[str]]) -> str | None:
    """Return one line listing each ignored option and the topics or groups that set it, or None if there are none.

    >>> describe_ignored({"a": ["order"], "b": [], "c": ["order", "message.type"]})
    'stored but ignored: message.type (c), order (a, c)'
    """
    names_by_option: dict[str, list[str]] = {}
    for name, options in options_by_name.items():
        for option in options:
            names_by_option.setdefault(option, []).append(name)
    if not names_by_option:
        return None
    return "stored but ignored: " + ", ".join(
        f"{option} ({_abbreviate(sorted(names))})" for option, names in sorted(names_by_option.items())
    )


def _abbreviate(names: Sequence[str]) -> str:
    more = len(names) - MAX_NAMES_LISTED
    return ", ".join(names[:MAX_NAMES_LISTED]) + (f" and {more:,} more" if more > 0 else "")
