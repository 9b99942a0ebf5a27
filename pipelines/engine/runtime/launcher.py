"""The environment variables and Spark settings with which Spark's scripts launch the driver's JVM."""

import os
import shlex
from collections.abc import Mapping

from commitlake.pipelines.engine.runtime.class_archive import CLASS_PATH, ClassArchive
from commitlake.pipelines.engine.runtime.containers import temporary_directory_options
from commitlake.pipelines.engine.runtime.profiles import JAVA_OPTIONS


def launcher_variables(
    archive: ClassArchive | None, settings: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return the variables that load the archive if it is ready, and that avoid an unusable /tmp.

    Raises:
        StoreError: If no temporary directory is writable.
    """
    directories = shlex.join(temporary_directory_options((settings or {}).get(JAVA_OPTIONS, "")))
    if not (options := f"{archive.use() if archive else ''} {directories}".strip()):
        return {}
    # The JVM takes the last value of an option, so the user's own win.
    return {"SPARK_SUBMIT_OPTS": f"{options} {os.environ.get('SPARK_SUBMIT_OPTS', '')}".rstrip()}


def launcher_settings(archive: ClassArchive | None) -> dict[str, str]:
    """Return the settings that give the driver the class path of the archive's build. Empty if it is not ready."""
    return {CLASS_PATH: archive.class_path} if archive is not None and archive.is_ready else {}
