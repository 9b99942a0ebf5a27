"""Select names with shell-style patterns, as --topic and --tables do."""

from collections.abc import Sequence
from fnmatch import fnmatchcase


def is_pattern(text: str) -> bool:
    """Return whether an entry of --topic is more than a name. No topic has these characters."""
    return "*" in text or text.startswith("!")


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Return whether a name is selected. A pattern that starts with `!` excludes. If all do, the rest is selected.

    >>> [matches(name, ["!test_*"]) for name in ("Orders", "test_1")], matches("Orders", ["cdc*", "Logs"])
    ([True, False], False)
    """
    wanted = [each for each in patterns if not each.startswith("!")]
    is_excluded = any(fnmatchcase(name, each[1:]) for each in patterns if each.startswith("!"))
    return not is_excluded and (not wanted or any(fnmatchcase(name, each) for each in wanted))
