"""Version 0.1 import path. New code imports from `commitlake`."""

from commitlake.pipelines.reading.filter import FilterSyntaxError, sql92_condition

__all__ = ["FilterSyntaxError", "sql92_condition"]
