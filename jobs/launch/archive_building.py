"""Build the class archive from the CLI's sample workload."""

import sys

from commitlake.pipelines.engine.runtime.class_archive import ClassArchive
from commitlake.pipelines.engine.runtime.class_archive_build import build_in_background

WORKLOAD = (sys.executable, "-m", "commitlake.jobs.launch.sample_workload")


def build_if_missing(archive: ClassArchive | None) -> None:
    """Start a background build if the archive is missing, and tell a user at a terminal about it."""
    if archive is not None and build_in_background(archive, WORKLOAD) and sys.stderr.isatty():
        print(
            "Building a JVM class archive in the background, so that later commands start faster.",
            file=sys.stderr,
        )
