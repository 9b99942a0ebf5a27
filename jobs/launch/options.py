"""Options shared by several commands."""

from collections.abc import Iterable
from typing import Annotated

import typer

from commitlake.pipelines.errors import BadInput

ReplicaOption = Annotated[
    str | None,
    typer.Option(
        "--replica",
        metavar="master|auto|ID",
        help="The replica to read from. auto may choose a slave if slaveReadEnable is set.",
    ),
]


def assigned(assignments: Iterable[str], named: str) -> dict[str, str]:
    """Parse NAME=VALUE arguments; the last value of a name wins. Raises BadInput for other text.

    >>> assigned(["a=1", "b=", "a=2=3"], "--set")
    {'a': '2=3', 'b': ''}
    """
    texts = {}
    for assignment in assignments:
        name, equals, text = assignment.partition("=")
        if not equals or not name.strip():
            raise BadInput(f'{named} is "{assignment}"; expected `name=value`.', code="USAGE")
        texts[name.strip()] = text
    return texts
