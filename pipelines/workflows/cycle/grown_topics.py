"""Find the topics that have grown during a cycle, so that a scheduler can start the work that waits for them."""

from functools import reduce

from commitlake.pipelines.errors import TableMissingError
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX, is_system_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.schemas import CONSUME_QUEUE


def last_dispatched_append(context: JobContext) -> int:
    """Return the sequence number of the last append that consumers can read, or -1."""
    try:
        return last_derived_append(context.store.snapshot(), CONSUME_QUEUE)
    except TableMissingError:  # the cycle's dispatch creates it again
        return -1


def topics_grown_since(context: JobContext, append_seq: int, offset: int | None) -> tuple[str, ...] | None:
    """Return the topics with new queue entries, except system and retry topics. None if there are none.

    Args:
        append_seq: The entries of later appends are new. They can be below `offset` after a truncation.
        offset: The entries from this physical offset on are new too.
    """
    snapshot, new = context.store.snapshot(), []
    if last_derived_append(snapshot, CONSUME_QUEUE) > append_seq:
        new.append(followed_rows(snapshot, CONSUME_QUEUE, between("append_seq", append_seq + 1)))
    if offset is not None and offset < read_unverified_log_offsets(snapshot).next_offset:
        # Also beyond the checkpoint, which is behind `dispatched_to` if its write has lost a race.
        new.append(snapshot.read(CONSUME_QUEUE, between("physical_offset", offset)))
    if not new:
        return None
    entries = reduce(lambda left, right: left.union(right), new)
    topics = sorted(row.topic for row in entries.select("topic").distinct().collect())
    settings = snapshot.store.settings
    return (
        tuple(
            name for name in topics if not (is_system_topic(name, settings) or name.startswith(RETRY_PREFIX))
        )
        or None
    )
