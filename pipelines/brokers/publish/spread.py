"""Divide messages into lanes. A lane is sent in order, and lane N goes to the target's queue N modulo its queue count.

Moving a key to another lane would let its later messages overtake earlier ones. Each replay and relay therefore records its
`Spread` and its numbering of upstream queues in `publish_positions`.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.brokers.publish.positions import PositionRow, read_rows, rows_writes
from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.storage.log.archive_positions import UpstreamQueue, read_archive_positions
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.upstream import upstream_queue
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot

# A replay keeps one position per lane, so keys share a fixed number of them. Changing it would move keys.
KEY_LANES = 256


class Spread(StrEnum):
    """The messages that stay together in one queue of the target."""

    origin = "origin"
    keys = "keys"
    queue = "queue"


@dataclass(frozen=True)
class Layout:
    """How one replay or relay assigns lanes.

    Attributes:
        lanes: The lane of each upstream queue whose archived messages it sends.
    """

    spread: Spread
    lanes: Mapping[UpstreamQueue, int] = field(default_factory=dict)

    def including(self, queues: Iterable[UpstreamQueue]) -> Layout:
        """Give new upstream queues their topic's next lanes, alternating between brokers as a target's queues do."""
        if self.spread == Spread.queue:
            return self
        lanes, counts = dict(self.lanes), Counter(topic for topic, _, _ in self.lanes)
        for queue in sorted(set(queues) - lanes.keys(), key=lambda queue: (queue[2], queue[1])):
            lanes[queue] = counts[queue[0]]
            counts[queue[0]] += 1
        return Layout(self.spread, lanes)

    def key_of(self, properties: Column) -> Column:
        """Return the key by which a log row is spread, or null if it has none."""
        if self.spread == Spread.queue:
            return F.lit(None).cast("string")
        group = property_value(properties, "__SHARDINGKEY")
        if self.spread == Spread.origin:
            return group
        first_key = F.substring_index(F.trim(property_value(properties, "KEYS")), " ", 1)
        return F.coalesce(group, F.nullif(first_key, F.lit("")))

    def with_lane(self, rows: DataFrame) -> DataFrame:
        """Add `lane` to rows of the log."""
        key = self.key_of(F.col("properties"))
        by_key = (F.crc32(key.cast("binary")) % KEY_LANES).cast("int")
        if self.spread == Spread.queue or not self.lanes:
            return rows.withColumn("lane", F.coalesce(by_key, "queue_id"))
        known = frame_of(
            rows.sparkSession,
            [
                (f"{topic} {queue_id} {broker}", lane)
                for (topic, broker, queue_id), lane in self.lanes.items()
            ],
            "origin string, origin_lane int",
        )
        origin = F.concat_ws(" ", "topic", upstream_queue())
        return (
            rows.join(F.broadcast(known), origin == F.col("origin"), "left")
            .withColumn("lane", F.coalesce(by_key, "origin_lane", "queue_id"))
            .drop("origin", "origin_lane")
        )


def read_layout(snapshot: Snapshot, name: str) -> Layout | None:
    """Return the layout that a replay or relay has recorded, if any."""
    spreads = [Spread(row.topic) for row in read_rows(snapshot, f"spread {name}")]
    lanes = {}
    for row in read_rows(snapshot, f"lanes {name}"):
        topic, _, broker = row.topic.partition(" ")
        lanes[topic, broker, row.queue_id] = row.physical_offset
    return Layout(spreads[0], lanes) if spreads else None


def current_layout(snapshot: Snapshot, name: str, has_progress: bool) -> Layout | None:
    """Return the layout by which a replay or relay has sent so far. Release 0.3.0 recorded none, and sent by queue."""
    return read_layout(snapshot, name) or (Layout(Spread.queue) if has_progress else None)


def plan_layout(
    snapshot: Snapshot, name: str, spread: Spread, topics: Collection[str]
) -> Plan[dict[str, Layout]]:
    """Plan recording a spread, and lanes for the upstream queues from which `topics` are archived. Returns `layout`."""
    recorded = read_layout(snapshot, name)
    archived = read_archive_positions(snapshot) if topics and spread != Spread.queue else {}
    layout = Layout(spread, recorded.lanes if recorded else {})
    layout = layout.including(queue for queue in archived if queue[0] in topics)
    lanes = [
        PositionRow(f"{topic} {broker}", queue_id, lane)
        for (topic, broker, queue_id), lane in layout.lanes.items()
    ]
    rows = {f"spread {name}": [PositionRow(spread.value)], f"lanes {name}": lanes}
    return Plan(rows_writes(snapshot, rows), {"layout": layout})
