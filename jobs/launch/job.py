"""Turn a function into a CLI command with the common options, a JSON result, an exit status and a run history entry."""

import inspect
import json
import logging
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial, wraps
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlparse

import typer

from commitlake.jobs.launch.command_line import (
    EXIT_BAD_INPUT,
    EXIT_DONE,
    EXIT_FAILED,
    EXIT_VIOLATION,
    SAFE_TO_RETRY,
    command_app,
    guard_output_streams,
    has_begun,
    print_error,
    print_result,
    run_app,
)
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.size_of_work import Workload
from commitlake.pipelines.engine.spark_internals.files import write_bytes
from commitlake.pipelines.errors import BadInput, StoreError, with_period
from commitlake.pipelines.monitoring.execution.failures import as_store_error, first_line
from commitlake.pipelines.monitoring.execution.history import record_run
from commitlake.pipelines.monitoring.execution.result_line import result_line
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.times import format_time, system_time_ms

COMMON_PANEL = "Common options"
_common = partial(typer.Option, rich_help_panel=COMMON_PANEL)
StoreUri = Annotated[
    str,
    _common(
        "--store",
        metavar="URI",
        envvar="COMMITLAKE_STORE",
        help="The store: a local path, or a file:, hdfs:, s3a:, abfss: or gs: URI.",
    ),
]
Now = Annotated[
    str | None,
    _common("--now", metavar="TIME", help="Run as if the current time were TIME. For tests and backfills."),
]
ResultPath = Annotated[
    str | None, _common(metavar="FILE", help="Also write the JSON result to this file or URI.")
]
Quiet = Annotated[bool, _common("--quiet", help="Print only the result, warnings and errors.")]
Debug = Annotated[bool, _common("--debug", help="Print the stack trace of an error.")]


def job(function: Callable[..., dict[str, Any] | OperationResult]) -> Callable[..., None]:
    """Make a command from `function(run, **options)`, which returns the result to print."""
    return _command(function, inspect.Parameter("store", inspect.Parameter.KEYWORD_ONLY, annotation=StoreUri))


def job_for_any_store(function: Callable[..., dict[str, Any] | OperationResult]) -> Callable[..., None]:
    """Make a CLI command from a function as the `job` decorator does, but with `--store` optional."""
    store = inspect.Parameter("store", inspect.Parameter.KEYWORD_ONLY, annotation=StoreUri, default="")
    return _command(function, store)


def _command(
    function: Callable[..., dict[str, Any] | OperationResult], store_parameter: inspect.Parameter
) -> Callable[..., None]:
    @wraps(function)
    def command(**options: Any) -> None:
        common = {name: options.pop(name) for name in ("store", "now", "result_path", "quiet", "debug")}
        run = Run(
            job=function.__name__,
            store_uri=common["store"],
            quiet=common["quiet"],
            options=options | {"result_path": common["result_path"]},
            workload=Workload.of(function.__name__, common["store"], options),
        )
        has_begun.set()
        raise SystemExit(
            _run(run, lambda: function(run, **options), common["now"], common["result_path"], common["debug"])
        )

    own = [p for p in inspect.signature(function, eval_str=True).parameters.values() if p.name != "run"]
    keyword_only = inspect.Parameter.KEYWORD_ONLY
    shared = [
        store_parameter,
        inspect.Parameter("now", keyword_only, annotation=Now, default=None),
        inspect.Parameter("result_path", keyword_only, annotation=ResultPath, default=None),
        inspect.Parameter("quiet", keyword_only, annotation=Quiet, default=False),
        inspect.Parameter("debug", keyword_only, annotation=Debug, default=False),
    ]
    parameters = [p.replace(kind=keyword_only) for p in own] + shared
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {p.name: p.annotation for p in parameters}
    return command


def main(command: Callable[..., None], arguments: Sequence[str] | None = None) -> None:
    """Run a command as a script, as spark-submit does."""
    guard_output_streams()
    app = command_app(command.__name__, command)
    run_app(app, [command.__name__], list(sys.argv[1:] if arguments is None else arguments))


def _run(
    run: Run,
    operation: Callable[[], dict[str, Any] | OperationResult],
    now: str | None,
    result_path: str | None,
    debug: bool,
) -> int:
    started_ms, started = system_time_ms(), time.monotonic()
    logging.basicConfig(stream=sys.stderr, level=logging.WARNING, format="%(message)s")
    has_failed = False
    try:
        if now is not None:
            run.fix_clock("--now", now)
            if now != str(run.now_ms):
                run.info(f"--now is {format_time(run.now_ms)} ({run.now_ms})")
        result = operation()
        counts = result.as_dict() if isinstance(result, OperationResult) else result
        exit_status = run.exit_status
        # A validation that finds violations has itself succeeded.
        status = "ok" if exit_status in (EXIT_DONE, EXIT_VIOLATION) else "failed"
    except (Exception, KeyboardInterrupt) as failure:
        # Checked first, because interrupted code may report an unreadable input instead.
        if run.is_interruption(failure):
            error = StoreError(f"{run.job} was interrupted; {SAFE_TO_RETRY}.", code="INTERRUPTED")
        else:
            error = as_store_error(run, failure)
            has_failed = not isinstance(error, BadInput)
        status, counts = "failed", {"error_code": error.code}
        exit_status = EXIT_BAD_INPUT if isinstance(error, BadInput) else EXIT_FAILED
        print_error(str(error), debug)
    finally:
        run.at_end.close()
    line = result_line(run.job, status, run.store_uri or None, time.monotonic() - started, counts)
    if result_path is not None:
        try:
            _write_result(run, result_path, line)
        except Exception as failure:
            exit_status = exit_status or EXIT_FAILED
            line["status"] = "failed"
            print_error(
                with_period(f"The result could not be written to {result_path}: {first_line(failure)}"), debug
            )
    # After a second Ctrl-C exit immediately instead of waiting for the commit lock.
    if run.interruptions < 2 and (run.wrote or (has_failed and run.store_uri)):
        record_run(run, started_ms, line)
    print_result(line)
    return exit_status


def _write_result(run: Run, path: str, line: dict[str, Any]) -> None:
    text = json.dumps(line, ensure_ascii=False) + "\n"
    if len(urlparse(path).scheme) <= 1:
        Path(path).write_text(text, encoding="utf-8")
        return
    write_bytes(run.spark, path, text.encode())
