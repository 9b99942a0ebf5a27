"""Version 0.1 import path. New code uses `commitlake.jobs.launch.cli`."""

from commitlake.jobs.launch.cli import main, run

__all__ = ["main", "run"]
