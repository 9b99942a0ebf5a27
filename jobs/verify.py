"""The `verify` command."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Annotated, Any

import typer
from rich.text import Text

from commitlake.jobs.launch.command_line import EXIT_FAILED, EXIT_VIOLATION
from commitlake.jobs.launch.job import job, main
from commitlake.jobs.launch.output import Output, cell, fit_table, print_lines, terminal
from commitlake.jobs.launch.printable import printable
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.workflows.snapshots.operation import DEFAULT_CONNECTIONS
from commitlake.pipelines.workflows.verify import operation
from commitlake.pipelines.workflows.verify.verdicts import RowExample, TableVerdict
from commitlake.pipelines.workflows.verify.waiting import DEFAULT_WAIT_SECONDS

_COUNTS = ("equal", "missing", "extra", "different", "changing")


@job
def verify(
    run: Run,
    to: Annotated[
        str,
        typer.Option("--to", metavar="URI", help="The directory of sync's tables, or of one change feed."),
    ],
    against: Annotated[
        str,
        typer.Option(
            metavar="jdbc:mysql://HOST/DATABASE",
            help="The database. The account is in MYSQL_USER and MYSQL_PASSWORD.",
        ),
    ],
    tables: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATTERNS",
            help="Tables such as 'shop.*,!*_old'. Repeatable. Default: all that the feed selects.",
        ),
    ] = None,
    connections: Annotated[
        int, typer.Option(metavar="N", help="Read this many key ranges of a table at once.")
    ] = DEFAULT_CONNECTIONS,
    wait: Annotated[
        float, typer.Option(metavar="SECONDS", help="How long to wait for a feed that does not advance.")
    ] = DEFAULT_WAIT_SECONDS,
    values: Annotated[
        bool, typer.Option("--values", help="Print the values of the example rows, besides their keys.")
    ] = False,
    require_proof: Annotated[
        bool, typer.Option("--require-proof", help="Exit with status 1 if a table is unproved.")
    ] = False,
    output: Annotated[
        Output, typer.Option(help="Print a table, or one JSON object per table.")
    ] = Output.table,
) -> dict[str, Any]:
    """Compare the tables of change feeds with MySQL; exit with status 3 if any differs."""
    result = operation.verify(
        run, to, against, tables=tables or None, connections=connections, wait_seconds=wait, values=values
    )
    if output == Output.json:
        objects = (asdict(each) | {"status": each.status} for each in result.tables)
        print_lines(json.dumps(each, ensure_ascii=False) + "\n" for each in objects)
    elif not run.quiet:
        _print(result.tables)
    failed = [each for each in result.tables if each.code is not None]
    if differing := [each.table for each in result.tables if each.status == "differs"]:
        run.exit_status = EXIT_VIOLATION  # the comparison itself has succeeded, so this is no error
        run.warn(f"the lake differs from MySQL in {listed(differing)}")
    elif failed:
        names = listed([each.table for each in failed])
        run.end_with(EXIT_FAILED, f"Could not compare {names}. {failed[0].problem}")
        return result.as_dict() | {"error_code": failed[0].code}
    elif unproved := [each for each in result.tables if each.status == "unproved"]:
        names = listed([each.table for each in unproved])
        if require_proof:
            run.end_with(EXIT_FAILED, f"Could not prove {names}. {' '.join(unproved[0].doubts)}")
            return result.as_dict() | {"error_code": "FEED_TABLE_UNPROVED"}
        run.warn(f"not proved: {names}")
    return result.as_dict()


def _print(verdicts: Sequence[TableVerdict]) -> None:
    console, is_number = terminal(), [False, False, *(True for _ in _COUNTS)]
    lines = [
        [printable(each.table), each.status, *(f"{getattr(each, name):,}" for name in _COUNTS)]
        for each in verdicts
    ]
    names, is_text = ["table", "status", *_COUNTS], [False] * len(is_number)
    console.print(fit_table(names, is_text, is_number, lines, 10**6))
    for each in verdicts:
        # The feed's description names the first three.
        columns = [f"Columns that differ: {', '.join(each.different_columns)}."] * (
            len(each.different_columns) > 3
        )
        reported = [each.reported] if each.reported else []
        columns += [f"Column {name} differs: {how}." for name, how in each.different_structure.items()]
        unsettled = [f"Rows that are unsettled: {each.unsettled:,}."] * bool(each.unsettled)
        if notes := [*each.doubts, *unsettled, *columns, *map(_example, each.examples), *reported]:
            console.print(Text(printable("\n  ".join([f"\n{each.table}", *notes]))), soft_wrap=True)


def _example(row: RowExample) -> str:
    sides = (
        f"{side} has {_pairs(own)}" for side, own in (("MySQL", row.source), ("the lake", row.lake)) if own
    )
    return f"{row.kind}: {'; '.join(filter(None, [_pairs(row.key), *sides]))}"


def _pairs(values: Mapping[str, str | None]) -> str:
    return " ".join(f"{name}={'NULL' if text is None else repr(cell(text))}" for name, text in values.items())


if __name__ == "__main__":
    main(verify)
