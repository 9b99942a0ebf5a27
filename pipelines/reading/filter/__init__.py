"""Message filters of subscriptions: tags, SQL92 over properties, and user-defined classes."""

from commitlake.pipelines.reading.filter.errors import FilterSyntaxError
from commitlake.pipelines.reading.filter.sql92 import sql92_condition

__all__ = ["FilterSyntaxError", "sql92_condition"]
