"""Ask the person at a terminal before a destructive step. Scripts and schedulers are never asked."""

import os
import sys

from commitlake.jobs.launch.printable import printable


def is_interactive() -> bool:
    """Return whether someone can see a question and answer it."""
    if not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        return False
    try:
        # A background job that reads from its terminal is suspended.
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # detached from the terminal, as by setsid
        return False


def confirm(question: str) -> bool:
    """Ask a question on stderr, which keeps stdout for the result. Any answer but yes declines."""
    print(f"{printable(question)} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
