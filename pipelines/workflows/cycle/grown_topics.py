"""Find the topics that have grown during a cycle, so that a scheduler can start the work that waits for them."""

from commitlake.pipelines.errors import TableMissingError
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX, is_system_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.schemas import CONSUME_QUEUE


def last_dispatched_append(context: JobContext) -> int:
    """Return the sequence number of the last append that consumers can read, or -1."""
    try:
        return last_derived_append(context.store.snapshot(), CONSUME_QUEUE)
    except TableMissingError:  # the cycle's dispatch creates it again
        return -1


def topics_grown_since(context: JobContext, append_seq: int) -> tuple[str, ...] | None:
    """Return the topics with queue entries from later appends, except system and retry topics. None if there are none."""
    snapshot = context.store.snapshot()
    if last_derived_append(snapshot, CONSUME_QUEUE) <= append_seq:
        return None
    entries = followed_rows(snapshot, CONSUME_QUEUE, between("append_seq", append_seq + 1))
    topics = sorted(row.topic for row in entries.select("topic").distinct().collect())
    settings = snapshot.store.settings
    return (
        tuple(
            name for name in topics if not (is_system_topic(name, settings) or name.startswith(RETRY_PREFIX))
        )
        or None
    )
