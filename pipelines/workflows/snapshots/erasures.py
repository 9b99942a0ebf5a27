"""Find out whether reading a feed's table from its database could bring back erased rows."""

from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC
from commitlake.pipelines.lake.feeds.model.units import NEVER
from commitlake.pipelines.lake.feeds.writing.stored_rows import stored_state
from commitlake.pipelines.lake.targets.feed_directory import TableName, state_uri
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.erase.source_tables import has_erased_messages
from commitlake.pipelines.storage.store.snapshot import Snapshot


def may_lack_erased_rows(snapshot: Snapshot, feed_uri: str, target: Target, name: TableName) -> bool:
    """Return whether an erasure has taken rows from a table, or a message before the table got its row."""
    if target.has_erased_rows:
        return True
    if target.definition is None or (state := stored_state(target)) is None:
        return False
    topics = state.extent.topics
    if topics == [
        LOADS_TOPIC
    ]:  # until Canal mentions a table that was loaded, any of its topics may be the table's
        topics = [*Target(target.spark, state_uri(feed_uri)).topics]
    renamed_at = 0 if state.history.renamed_at == NEVER else state.extent.barrier_offset
    return has_erased_messages(snapshot, name, topics, state.extent.start_offset, renamed_at)
