"""Error handling and JSON results for commands without `--store`, such as `install_jars`."""

import sys
import time
from collections.abc import Callable
from functools import wraps
from typing import Any

from commitlake.jobs.launch.command_line import (
    EXIT_BAD_INPUT,
    EXIT_FAILED,
    has_begun,
    print_result,
    result_line,
)
from commitlake.jobs.launch.printable import printable
from commitlake.pipelines.errors import BadInput, StoreError, with_period


def setup_command(function: Callable[..., dict[str, Any] | None]) -> Callable[..., None]:
    """Make a CLI command without `--store` from a function. Its return value is printed as JSON, unless it is None."""

    @wraps(function)
    def command(**options: Any) -> None:
        started = time.monotonic()

        def report(status: str, values: dict[str, Any]) -> None:
            print_result(result_line(function.__name__, status, None, time.monotonic() - started, values))

        has_begun.set()
        try:
            result = function(**options)
        except (StoreError, OSError) as failure:
            error = (
                failure
                if isinstance(failure, StoreError)
                else StoreError(with_period(failure), code="IO_ERROR")
            )
            print(f"error: {printable(str(error))}", file=sys.stderr)
            report("failed", {"error_code": error.code})
            raise SystemExit(EXIT_BAD_INPUT if isinstance(failure, BadInput) else EXIT_FAILED) from None
        if result is not None:
            report("ok", result)

    return command
