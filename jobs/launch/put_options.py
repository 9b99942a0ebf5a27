"""Options that `run_cycle` shares with the commands that put messages and check transactions."""

from typing import Annotated

import typer

Format = Annotated[str, typer.Option("--format", help="jsonl, parquet, delta or csv.")]
BatchId = Annotated[
    str | None, typer.Option(help="Idempotency key: put the whole input exactly once under this id.")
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
Checker = Annotated[
    str | None,
    typer.Option(metavar="MODULE:NAME", help="Function check(message) -> TransactionState."),
]
Outcomes = Annotated[
    str | None,
    typer.Option(
        metavar="PATH",
        help="File to use instead of a checker, with state and one of unique_key, transaction_id or message_id.",
    ),
]
