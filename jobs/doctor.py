"""The `doctor` command."""

import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from commitlake.jobs.launch.command_line import EXIT_FAILED
from commitlake.jobs.launch.job import job_for_any_store, main
from commitlake.jobs.launch.output import Output, terminal
from commitlake.jobs.launch.printable import printable
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.engine.runtime.class_archive import class_archive
from commitlake.pipelines.engine.runtime.profiles import active_profile, read_settings
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.monitoring.doctor.check import Check, Verdict, bad, run_checks
from commitlake.pipelines.monitoring.doctor.machine import SET_UP, machine_checks
from commitlake.pipelines.monitoring.doctor.operation import DoctorResult, session_and_store_checks, summarize
from commitlake.pipelines.uris import local_path

STYLES = {Verdict.ok: "green", Verdict.warn: "yellow", Verdict.bad: "bold red"}
NAME_WIDTH = 16


@job_for_any_store
def doctor(
    run: Run,
    output: Annotated[Output, typer.Option(help="Print text, or one JSON object per check.")] = Output.table,
) -> DoctorResult:
    """Check this machine, the Spark session and a store, and suggest fixes."""
    checks = []
    for check in _checks(run):
        checks.append(check)
        _print(run, check, output)
    result = summarize(checks)
    if result.bad:
        run.end_with(
            EXIT_FAILED, f"{result.bad} of {result.checked} checks failed; see the suggested fixes above."
        )
    return result


def _checks(run: Run) -> Iterator[Check]:
    """Check the prerequisites for starting Spark from the CLI, then the session and the store."""
    settings: Mapping[str, str] = {}
    try:
        settings = _session_settings()
    except (StoreError, OSError) as failure:
        yield bad("settings file", str(failure), SET_UP)
    store_directory = local_path(run.store_uri) if run.store_uri else None
    places = [Path(store_directory)] if store_directory else []
    has_java = True
    for check in run_checks(machine_checks(settings, places)):
        has_java = has_java and not (check.name == "java" and check.verdict == Verdict.bad)
        yield check
    if not has_java:
        yield bad("session", "skipped because Java is unavailable", "fix Java, then run doctor again")
        return
    yield from session_and_store_checks(run, class_archive(settings) if settings else None)


def _session_settings() -> Mapping[str, str]:
    """Read the Spark profile of an embedded session. Empty under spark-submit, which supplies the settings."""
    if "PYSPARK_GATEWAY_PORT" in os.environ:
        return {}
    return read_settings(active_profile())


def _print(run: Run, check: Check, output: Output) -> None:
    if output == Output.json:
        print(json.dumps(asdict(check), ensure_ascii=False), flush=True)
    elif check.verdict == Verdict.bad or not run.quiet:
        console = terminal()
        console.print(f"{check.verdict:<4}", style=STYLES[check.verdict], end=" ")
        console.print(
            f"{check.name:<{NAME_WIDTH}} {printable(check.found)}",
            markup=False,
            highlight=False,
            soft_wrap=True,
        )
        if check.remedy:
            console.print(
                f"{'':<5}{'':<{NAME_WIDTH}} → {printable(check.remedy)}",
                markup=False,
                highlight=False,
                soft_wrap=True,
            )


if __name__ == "__main__":
    main(doctor)
