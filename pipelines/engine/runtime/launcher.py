"""Environment variables for Spark's launch scripts, which start the driver's JVM."""

import os
import re

from commitlake.pipelines.engine.runtime.class_archive import ClassArchive
from commitlake.pipelines.engine.runtime.resources import LAUNCHER_HOOK


def launcher_variables(archive: ClassArchive | None) -> dict[str, str]:
    """Return the variables that load the class archive, if it is ready, and avoid the JVM's incubator warning."""
    variables = {}
    if archive is not None and (options := archive.use()):
        # The JVM takes the last value of an option, so the user's own win.
        variables["SPARK_SUBMIT_OPTS"] = f"{options} {os.environ.get('SPARK_SUBMIT_OPTS', '')}".rstrip()
    # Bash expands the value of BASH_ENV as if it were in double quotes.
    hook = re.sub(r"([$`\\])", r"\\\1", str(LAUNCHER_HOOK))
    if os.environ.get("BASH_ENV") != hook:
        variables |= {"BASH_ENV": hook, "USER_BASH_ENV": os.environ.get("BASH_ENV", "")}
    return variables
