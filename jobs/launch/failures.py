"""Print failures."""

import sys
import traceback

from commitlake.jobs.launch.printable import printable
from commitlake.pipelines.execution.failures import first_line

__all__ = ["explain", "first_line"]


def explain(text: str, debug: bool) -> None:
    """Print an error on stderr, after the current stack trace if `debug` is set."""
    if debug:
        traceback.print_exc(file=sys.stderr)
    print(f"error: {printable(text)}", file=sys.stderr)
