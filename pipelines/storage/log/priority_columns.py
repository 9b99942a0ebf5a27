"""Spark expressions for the rules of `priority.py`."""

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.storage.log.priority import PRIORITY_PATTERN
from commitlake.pipelines.storage.rocketmq.settings import Settings


def priority_queue(text: Column, levels: Column, settings: Settings) -> Column:
    """Return the queue for the text of the priority property. A missing or invalid one gives the least urgent queue."""
    highest = levels - 1
    lowest = F.lit(0) if settings["priorityOrderAsc"] else highest
    return F.least(F.coalesce(priority_number(text), lowest), highest)


def priority_number(text: Column) -> Column:
    """Parse the property like `priority_of`."""
    return F.when(text.rlike(rf"\A{PRIORITY_PATTERN}\z"), text.try_cast("int"))
