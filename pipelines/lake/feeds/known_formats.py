"""The code for each format of change feed."""

from collections.abc import Mapping
from dataclasses import dataclass

from commitlake.pipelines.lake.feeds.formats import canal, debezium
from commitlake.pipelines.lake.feeds.formats.reader import FormatReader
from commitlake.pipelines.lake.feeds.ordering.canal import change_order as canal_changes
from commitlake.pipelines.lake.feeds.ordering.canal import event_order as canal_events
from commitlake.pipelines.lake.feeds.ordering.debezium import change_order as debezium_changes
from commitlake.pipelines.lake.feeds.ordering.debezium import event_order as debezium_events
from commitlake.pipelines.lake.feeds.ordering.protocols import ChangeOrder, EventOrder


@dataclass(frozen=True)
class FeedFormat:
    """The modules that parse one format, and that order its events and changes. `model/traits.py` has its properties."""

    reader: FormatReader
    event_order: EventOrder
    change_order: ChangeOrder


FORMATS: Mapping[str, FeedFormat] = {
    "canal": FeedFormat(canal, canal_events, canal_changes),
    "debezium": FeedFormat(debezium, debezium_events, debezium_changes),
}
