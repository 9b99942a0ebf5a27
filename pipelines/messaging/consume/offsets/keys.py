"""Write a group's rows of `key_positions`, and read its fronts."""

from collections.abc import Mapping

from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions, ReadQueue
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import KEY_POSITIONS


def fronts_in(snapshot: Snapshot, group: str, queue: Queue, client_id: str = "") -> dict[str, int]:
    """Return a client's fronts in a queue by origin, if they are beyond its offset."""
    positions = read_key_positions(snapshot, group)
    return {key.origin: each.front for key, each in positions.items() if key[:3] == (*queue, client_id)}


def key_position_writes(
    snapshot: Snapshot, group: str, changed: Mapping[ReadQueue, tuple[int, KeyPositions] | None]
) -> tuple[Write, ...]:
    """Build the write that gives some queues a generation and positions, or deletes their rows.

    It must follow the write of the ordinary offsets, because a queue without rows resumes at its offset.
    """
    if not changed:
        return ()
    rows = snapshot.rows(KEY_POSITIONS, group=group)
    old = [row for row in rows if ReadQueue.of(row) in changed]
    new = [row for queue, each in changed.items() if each for row in each[1].as_rows(group, queue, each[0])]
    if set(map(tuple, old)) == set(new):
        return ()
    topics = sorted({queue.topic for queue in changed})
    kept = [tuple(row) for row in rows if row.topic in topics and ReadQueue.of(row) not in changed]
    partitions = {"group": [group], "topic": topics}
    return (snapshot.replace_partitions(KEY_POSITIONS, kept + new, partitions, key=group),)
