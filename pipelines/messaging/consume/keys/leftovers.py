"""Let a group without `fair_by` finish the messages that it has left behind while it had one."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.messaging.consume.fetching.batches import FetchBatch, QueueRange
from commitlake.pipelines.messaging.consume.keys.backlog import Request
from commitlake.pipelines.messaging.consume.keys.survey import Survey
from commitlake.pipelines.messaging.consume.keys.turns import NO_KEYS
from commitlake.pipelines.messaging.consume.offsets.committed import OffsetAdvance
from commitlake.pipelines.messaging.consume.offsets.position import ConsumerPosition
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, in_order
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class Leftovers:
    """Reads the queues of `position.keys` in their order, without the messages that are finished."""

    offsets: OffsetTracker
    position: ConsumerPosition

    def only_unfinished(
        self, batch: FetchBatch, skip: Callable[[Sequence[QueueRange], pa.Table], Mapping[Queue, np.ndarray]]
    ) -> FetchBatch:
        """Leave out a batch's finished messages. `skip` records those that the filter has come to reject."""
        keys = self.position.keys
        behind = {
            each.queue: range(each.from_offset, min(each.to_offset, keys[each.queue].front))
            for each in batch.ranges
            if each.queue in keys and each.from_offset < keys[each.queue].front
        }
        survey = self._survey(
            {queue: keys[queue].within(each.start, each.stop) for queue, each in behind.items()}
        )
        finished = {queue: np.arange(each.start, each.stop) for queue, each in behind.items()}
        if survey.requests:
            rows = survey.rows().toArrow()  # at most the batch's entries
            skipped = skip(survey.ranges, rows)
            for index, queue in enumerate(survey.requests):
                left = rows.filter(pc.field("queue") == index)["queue_offset"].to_numpy()
                finished[queue] = np.setdiff1d(
                    finished[queue], np.setdiff1d(left, skipped.get(queue, NO_KEYS))
                )
        return batch.without(finished)

    def completed(self, snapshot: Snapshot, advances: Sequence[OffsetAdvance]) -> list[OffsetAdvance]:
        """Add to some requests the positions that remain, with their counts. No key is held any more."""
        stored = read_key_positions(snapshot, self.offsets.client.selection.subscription.group)
        before = {
            each.queue: own for each in advances if (own := stored.get(self.offsets.read_queue(each.queue)))
        }
        reached = {each.queue: each.next_offset for each in advances}
        survey = self._survey(
            {queue: replace(own.within(0, reached[queue]), blocks=()) for queue, own in before.items()}
        )
        passed = Counter[tuple[Queue, int]]()
        if survey.requests:
            for index, key, count in survey.rows().groupBy("queue", "source").count().collect():
                passed[survey.ranges[index].queue, key] = count
        after = {queue: _remaining(own, reached[queue], queue, passed) for queue, own in before.items()}
        return [replace(each, keys=after.get(each.queue)) for each in advances]

    def _survey(self, positions: Mapping[Queue, KeyPositions]) -> Survey:
        requests = {
            queue: Request(each.front, each.front, each.ranges, each.listed)
            for queue, each in positions.items()
        }
        wanted = {queue: each for queue, each in requests.items() if each.spans}
        return Survey(self.position, self.offsets.client.selection, "", wanted)


def _remaining(
    before: KeyPositions, start: int, queue: Queue, passed: Counter[tuple[Queue, int]]
) -> KeyPositions:
    keys = []
    for each in before.ranges:
        count = min(passed[queue, each.key_hash], each.waiting)
        passed[queue, each.key_hash] -= count
        keys.append(each._replace(waiting=each.waiting - count, in_blocks=0, held_until_ms=None))
    return replace(before, keys=in_order(keys)).within(start, before.front)
