"""Keep apart the database servers that have tables of the same name.

A message's source is Debezium's `source.name` or, for Canal, which names no server, its topic.
"""

import re
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.targets.definition import Definition

# The name of the source whose databases have no prefix. Its messages may join any table.
DEFAULT = "default"


def expect_rules(rules: Sequence[str]) -> None:
    if invalid := [each for each in rules if not re.fullmatch(r"[\w.%|-]+=.+", each)]:
        raise BadInput(
            f"--source has {invalid[0]!r}; expected NAME=PATTERN, such as 'west=cdc_west*'.",
            code="INVALID_OPTION",
        )


def combined(stored: Sequence[str], given: Sequence[str]) -> tuple[str, ...]:
    """Add rules. One with a wildcard is replaced by a new rule of its name, so that it can be corrected.

    >>> combined(["w=*", "w=a", "e=e*"], ["w=west*"])
    ('w=a', 'e=e*', 'w=west*')
    """
    if {*given} <= {*stored}:
        return tuple(stored)
    names = {each.partition("=")[0] for each in given}
    kept = (
        each for each in stored if each not in given and not ("*" in each and each.partition("=")[0] in names)
    )
    return (*kept, *given)


def named(source: str, rules: Sequence[str]) -> tuple[str, str]:
    """Return the identity of a source, which is empty if it may join any table, and the prefix of its databases.

    Sources that match a wildcard stay distinct, so that a pattern which is too wide cannot mix them unnoticed.

    >>> [named(each, ["w=west*", "w=w2", "default=old"]) for each in ("east", "west1", "w2", "old")]
    [('east', ''), ('west1', 'w_'), ('', 'w_'), ('', '')]
    """
    for name, _, pattern in (each.partition("=") for each in reversed(rules)):
        if fnmatchcase(source, pattern):
            return ("", "") if name == DEFAULT else ("" if pattern == source else source, f"{name}_")
    return source, ""


def unmatched_warnings(
    rules: Sequence[str], definition: Definition, connectors: Collection[str]
) -> list[str]:
    """Describe the rules that match no source. `connectors` are those of a Debezium feed, and empty if unknown."""
    if not TRAITS[definition.changes].names_its_server:
        kind, known = "topic of the feed", {*definition.topics} - {LOADS_TOPIC}
    else:
        kind, known = "connector with rows in the retained messages", {*connectors} - {""}
    return [
        f"--source {rule!r} matches no {kind}; found {listed(sorted(known))}"
        for rule in rules
        if known and not any(fnmatchcase(each, rule.partition("=")[2]) for each in known)
    ]
