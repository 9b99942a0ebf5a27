"""Describe paused and held groups, with the commands that let them continue, for the report and the browser."""

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from pyspark.sql import Row

from commitlake.pipelines.formatting import moment
from commitlake.pipelines.reading.query.holds import PAUSED, GroupState, held_queues, stopped_groups
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.store.role import master_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS


@dataclass(frozen=True)
class GroupStop:
    """A pause or hold of a consumer group.

    Attributes:
        label: A phrase that follows "The group is", such as `paused`.
        advice: Sentences on how it ends, which introduce the `commands`.
        commands: The shell commands that end it, if there are any.
    """

    label: str
    advice: str
    commands: Sequence[str] = ()


def read_stops(snapshot: Snapshot, now_ms: int) -> dict[str, GroupStop]:
    """Describe each group that is paused or held."""
    stopped = stopped_groups(snapshot, now_ms)
    if not stopped:
        return {}
    uri = master_of(snapshot) or snapshot.store.uri

    def stop_of(group: str, state: GroupState) -> GroupStop:
        if state.name == PAUSED:
            return describe_stop(uri, group, state)
        # If the group has read beyond its offset, a reset to that offset would repeat messages.
        ahead = {each.queue for each in read_key_positions(snapshot, group)}
        offsets = [
            row
            for row in snapshot.rows(CONSUMER_OFFSETS, group=group)
            if (row.topic, row.queue_id) not in ahead
        ]
        return describe_stop(uri, group, state, held_queues(snapshot, group, now_ms), offsets)

    return {group: stop_of(group, state) for group, state in stopped.items()}


def describe_stop(
    store_uri: str,
    group: str,
    state: GroupState,
    queues: Iterable[tuple[str, int]] = (),
    offsets: Sequence[Row] = (),
) -> GroupStop:
    """Word a group's pause or hold. `offsets` are the group's rows of `consumer_offsets`."""

    def command(*arguments: str) -> str:
        return shlex.join(("commitlake", *arguments, "--store", store_uri))

    held = f"held until {moment(state.held_until_ms)} UTC"
    if state.name == PAUSED:
        label = "paused" if state.held_until_ms is None else f"paused, and {held}"
        resume = command("topics", "update-group", group, "--consume-enable")
        return GroupStop(label, "To end the pause, run:", [resume])
    advice = "Its listener has raised RetryLater. The hold ends by itself."
    resets = []
    for topic, queue_id in sorted(queues):
        rows = [row for row in offsets if (row.topic, row.queue_id) == (topic, queue_id)]
        # Broadcasting clients, and the topics in a retry queue, have several positions. A reset would move some.
        if len(rows) != 1 or topic.startswith(RETRY_PREFIX):
            return GroupStop(held, advice)
        queue = ("--group", group, "--topic", topic, "--queue-id", str(queue_id))
        resets.append(command("reset_offsets", *queue, "--to-offset", str(rows[0].next_offset)))
    if resets:
        advice += " To end it earlier, run this while the group is held (later, it would repeat messages):"
    return GroupStop(held, advice, resets)
