"""Remember which lanes of a relay's queue have been sent beyond the group's offset.

A queue is sent lane by lane, so that lanes that alternate still fill batches. If one lane stops, the offset stays at its
message, and the next fetch must leave out what the other lanes have sent since.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from commitlake.pipelines.brokers.publish.positions import PositionRow, read_rows, rows_writes
from commitlake.pipelines.storage.rocketmq.published import digest
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_offsets import Queue
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CUTS


@dataclass(frozen=True)
class RelayPosition:
    """The progress of one queue.

    Attributes:
        offset: The group's offset.
        generation: The number of times that it was reset.
        ahead: The next queue offset of each lane that is beyond it.
    """

    offset: int
    generation: int
    ahead: Mapping[int, int]

    def after(self, end: int, stops: Mapping[int, int | None]) -> RelayPosition:
        """Advance by a fetch up to `end`. `stops` has each fetched lane's first unsent offset, if it has one.

        >>> stopped = RelayPosition(0, 0, {}).after(9, {0: None, 1: 3, 2: 5})
        >>> stopped.offset, stopped.ahead, stopped.after(7, {1: None, 2: None}).ahead
        (3, {0: 9, 2: 5}, {0: 9})
        """
        reached = {lane: end if stop is None else stop for lane, stop in stops.items()}
        offset = min(reached.values(), default=end)
        ahead = {lane: each for lane, each in {**self.ahead, **reached}.items() if each > offset}
        return RelayPosition(offset, self.generation, ahead)


@dataclass(frozen=True)
class AheadRecords:
    """Stores the lanes that are ahead. A record is void once its offset, the lanes or the log's history differ."""

    group: str
    validity: str

    @classmethod
    def of(cls, snapshot: Snapshot, group: str, *lane_options: object) -> AheadRecords:
        truncations = sorted((row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS))
        return cls(group, digest(lane_options, truncations, max(read_epochs(snapshot)).epoch))

    def read(self, snapshot: Snapshot, queue: Queue, offset: int, generation: int) -> RelayPosition:
        """Return the position of a queue with the given offset."""
        rows, stamp = read_rows(snapshot, self._id(queue)), self._stamp(offset, generation)
        ahead = {row.queue_id: row.physical_offset for row in rows if row.topic == stamp}
        return RelayPosition(offset, generation, ahead)

    def plan(self, snapshot: Snapshot, positions: Mapping[Queue, RelayPosition]) -> Plan:
        """Plan recording some queues' positions."""
        rows = {
            self._id(queue): [
                PositionRow(self._stamp(each.offset, each.generation), *lane) for lane in each.ahead.items()
            ]
            for queue, each in positions.items()
        }
        return Plan(rows_writes(snapshot, rows))

    def _id(self, queue: Queue) -> str:
        return f"ahead {self.group} {queue[0]} {queue[1]}"

    def _stamp(self, offset: int, generation: int) -> str:
        return f"{self.validity} {offset} {generation}"
