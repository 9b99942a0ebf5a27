"""Options that `run_cycle` shares with the commands that put messages and check transactions."""

from collections.abc import Sequence
from typing import Annotated

import typer

from commitlake.pipelines.errors import BadInput

BatchId = Annotated[
    str | None,
    typer.Option(
        help="Put the whole input exactly once under this id. Default: put only new files and Delta commits."
    ),
]
ForceClock = Annotated[
    bool,
    typer.Option("--force-clock", help="Allow a --now that is more than clockAheadMaxSec ahead of the log."),
]
OnBad = Annotated[
    str,
    typer.Option(
        help="reject: write nothing if any row is invalid. quarantine: store invalid rows in rejected_messages and "
        "put the rest."
    ),
]
SkipChangeCommits = Annotated[
    bool,
    typer.Option(
        "--skip-change-commits",
        help="Skip commits that update or delete rows of a Delta input, and files that replace ingested ones.",
    ),
]
Checker = Annotated[
    list[str] | None,
    typer.Option(
        metavar="GROUP=MODULE:NAME",
        help="A producer group's function check(message) -> TransactionState. Repeatable; the group * stands for all "
        "others. With --producer-group, MODULE:NAME is enough.",
    ),
]
Outcomes = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATH",
        help="File to use instead of a checker, with state and one of unique_key, transaction_id or message_id. "
        "Needs --producer-group. Repeatable.",
    ),
]
ProducerGroup = Annotated[
    list[str] | None,
    typer.Option(
        metavar="GROUP",
        help="Check only this producer group's transactions. Repeatable; * for all groups.",
    ),
]
CheckTimeout = Annotated[
    float, typer.Option(metavar="SECONDS", help="Time limit per checker call; 0 for none.")
]


def parse_checkers(values: Sequence[str] | None) -> str | dict[str, str] | None:
    """Parse `--checker`, which names the function that reports a transaction's outcome.

    Returns one name for the groups of `--producer-group`, a name per group, or None if the option is absent.
    """
    if not values:
        return None
    if len(values) == 1 and "=" not in values[0]:
        return values[0]
    return parse_assignments("--checker", "GROUP=MODULE:NAME", values)


def parse_assignments(option: str, form: str, values: Sequence[str]) -> dict[str, str]:
    """Parse a repeated NAME=VALUE option. `form` describes the syntax in errors."""
    parsed: dict[str, str] = {}
    for assignment in values:
        name, equals, value = assignment.partition("=")
        if not name or not equals or name in parsed:
            raise BadInput(
                f"{option} is {assignment!r}; expected {form}, with no name repeated.", code="INVALID_OPTION"
            )
        parsed[name] = value
    return parsed
