"""Find the subscriptions that have no offsets yet. The view `consumer_progress` applies the same rule in SQL."""

from commitlake.pipelines.storage.metadata.deleted_groups import deleted_groups
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, SUBSCRIPTIONS


def new_subscriptions(snapshot: Snapshot) -> set[tuple[str, str]]:
    """Return each group and topic that no client has started, unless the group is deleted or the topic does not exist."""
    started = {(row.group, row.topic) for row in snapshot.rows(CONSUMER_OFFSETS)}
    if not (new := {(row.group, row.topic) for row in snapshot.rows(SUBSCRIPTIONS)} - started):
        return new
    topics, deleted = read_topics(snapshot), deleted_groups(snapshot)
    return {(group, topic) for group, topic in new if topic in topics and group not in deleted}
