"""Record that the user accepts a target or feed with the gaps that it is known to have."""

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.model.problems import NO_SNAPSHOT, NO_START
from commitlake.pipelines.lake.feeds.model.table_status import problems_by_table
from commitlake.pipelines.lake.feeds.observations import commit_state
from commitlake.pipelines.lake.targets.doubts import acceptance
from commitlake.pipelines.lake.targets.feed_directory import is_feed, open_registered
from commitlake.pipelines.lake.targets.locations import resolve
from commitlake.pipelines.lake.targets.resumption import expect_owner
from commitlake.pipelines.lake.targets.target import TargetChange, change_target
from commitlake.pipelines.storage.store.context import JobContext


def accept_known_gaps(context: JobContext, to: str, take_over: bool) -> None:
    """Call this before the refresh, so that it accepts nothing that the user could not have seen.

    Raises:
        BadInput: If `to` is neither a topic's target nor the directory of a feed, or belongs to another store.
    """
    context.store.expect_writable()
    uri = resolve(context.store.snapshot(), to).uri
    reader = open_registered(context.spark, uri)
    if reader.definition is None or (reader.definition.changes and not is_feed(reader)):
        raise BadInput(
            f"--accept-gaps needs an existing target or the directory of a change feed, but {uri} is neither.",
            code="TARGET_NOT_FOUND",
        )

    def accept(change: TargetChange) -> None:
        target, snapshot = change.target, context.store.snapshot()
        assert target.definition is not None
        expect_owner(snapshot, target, uri, take_over)
        change.versions |= acceptance(snapshot, target)
        if not is_feed(target):
            change.commit()
            return
        state = FeedState.of(target)
        for name, found in problems_by_table(state, target.definition).items():
            if any(each.kind in (NO_START, NO_SNAPSHOT) for each in found):
                state.accept_start(name)
        commit_state(change, target.definition, state)

    change_target(context.spark, reader.uri, accept)
    context.wrote = True
