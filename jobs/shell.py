"""The `shell` command."""

import shlex
import sys
from collections.abc import Iterable, Iterator
from enum import Enum
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.cli import JOBS, application
from commitlake.jobs.launch.cli import run as run_command
from commitlake.jobs.launch.job import job_for_any_store, main
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput

ENDS = ("exit", "quit")
# Commands that need their own process.
UNAVAILABLE = (
    "demo",
    "install_dags",
    "install_jars",
    "install_profile",
    "package",
    "register",
    "shell",
    "submit",
)


@job_for_any_store
def shell(
    run: Run,
    file: Annotated[
        Path | None, typer.Option(exists=True, dir_okay=False, help="Read the commands from this file.")
    ] = None,
) -> dict[str, Any]:
    """Run several commands in one Spark session, without the start-up time of each."""
    run.info("starting Spark")
    if run.store_uri and file is None:  # a script may begin by creating the store
        run.store.snapshot()  # fails early if the store is missing, and warms up Delta
    else:
        run.spark.sparkContext  # noqa: B018
    if file is None and sys.stdin.isatty():
        run.info("Type commands without `commitlake`. Tab completes; `exit` or Ctrl-D quits.")
    ran = failed = 0
    for line in _lines(run, file):
        ran += 1
        exit_status = _run_line(run, line)
        if exit_status:
            failed += 1
            run.exit_status = exit_status
    return {"jobs": ran, "failed": failed}


def _lines(run: Run, file: Path | None) -> Iterator[str]:
    """Yield commands from the file, the prompt or stdin, skipping blank lines and comments."""
    if file is not None:
        try:
            lines: Iterable[str] = file.read_text(encoding="utf-8-sig").splitlines()
        except UnicodeDecodeError:
            raise BadInput(
                f"{file} is not UTF-8 text; expected one command per line.", code="USAGE"
            ) from None
    else:
        lines = _typed(run) if sys.stdin.isatty() else sys.stdin
    for line in map(str.strip, lines):
        if line in ENDS:
            return
        if line and not line.startswith("#"):
            yield line


def _typed(run: Run) -> Iterator[str]:
    # Imported here to keep --help fast.
    from prompt_toolkit import PromptSession
    from prompt_toolkit.completion import NestedCompleter

    from commitlake.jobs.launch.shell_history import open_history

    session: PromptSession[str] = PromptSession(
        f"{Path(run.store_uri).name or 'commitlake'}> ",
        history=open_history(),
        completer=NestedCompleter.from_nested_dict(_words()),
    )
    while True:
        try:
            yield session.prompt()
        except KeyboardInterrupt:
            run.interruptions = 0  # Ctrl-C at the prompt only discards the line
        except EOFError:
            return


def _words() -> dict[str, Any]:
    """Map each command to its options and argument values, for completion."""
    group = typer.main.get_command(application())
    context = typer.Context(group)
    words: dict[str, Any] = {}
    for name in JOBS:
        if name in UNAVAILABLE:
            continue
        command = group.resolve_command(context, [name])[1]  # type: ignore[attr-defined]
        of_command: list[str] = []
        for parameter in command.params:
            if parameter.param_type_name == "argument":
                kind = parameter.type_descriptor.annotation
                of_command += map(str, kind) if isinstance(kind, type) and issubclass(kind, Enum) else ()
            else:
                of_command += parameter.opts
        words[name] = dict.fromkeys(of_command)
    return {**words, **dict.fromkeys(ENDS)}


def _run_line(run: Run, line: str) -> int:
    """Run one command line and return its exit status."""
    try:
        arguments = shlex.split(line)
    except ValueError as wrong:
        print(f"error: {wrong} in: {line}", file=sys.stderr)
        return 2
    if arguments[:1] == ["commitlake"]:
        arguments = arguments[1:]
    name = arguments[0].replace("-", "_") if arguments else ""
    if name in UNAVAILABLE:
        print(f"error: {arguments[0]} needs its own process; run it outside the shell.", file=sys.stderr)
        return 2
    names_a_store = any(each.split("=")[0] in ("--store", "--cluster") for each in arguments)
    if run.store_uri and name in JOBS and not names_a_store:
        arguments[1:1] = ["--store", run.store_uri]  # first, in case the line contains `--`
    try:
        run_command(arguments)
    except SystemExit as leave:
        return int(leave.code or 0)
    except (BadInput, KeyboardInterrupt) as failure:
        print(f"error: {str(failure) or 'The command was interrupted.'}", file=sys.stderr)
        return 1
    finally:
        run.interruptions = 0  # Ctrl-C ends the command, not the shell
    return 0


if __name__ == "__main__":
    main(shell)
