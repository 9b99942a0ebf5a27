"""Version 0.1 import path. New code uses `commitlake.pipelines.filter`."""

from commitlake.pipelines.filter import FilterSyntaxError, sql92_condition

__all__ = ["FilterSyntaxError", "sql92_condition"]
