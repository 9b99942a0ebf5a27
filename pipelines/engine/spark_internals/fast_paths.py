"""Gate for optimizations that patch py4j or PySpark.

They affect everything in the process, so they never run in a user's application. COMMITLAKE_FAST_PATHS=off disables them
for the CLI too. Results are the same either way.
"""

import os

SWITCH = "COMMITLAKE_FAST_PATHS"

_cli_owns_process = False


def claim_process() -> None:
    """Record that the CLI started this process's Spark session, which permits patching py4j and PySpark for speed."""
    global _cli_owns_process
    _cli_owns_process = True


def fast_paths_enabled() -> bool:
    """Return whether py4j and PySpark may be patched: only in the CLI, unless COMMITLAKE_FAST_PATHS is off."""
    return _cli_owns_process and os.environ.get(SWITCH, "").strip().lower() not in ("off", "false", "no", "0")
