"""Copy the rest of a fenced master to the slave that is being promoted, and report what stays behind."""

from collections import Counter
from collections.abc import Mapping, Sequence

from pyspark.sql import Row

from commitlake.pipelines.errors import describe_failure, with_period
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.reading.query.fronts import count_finished
from commitlake.pipelines.replication.replicate.acks import replica_id_of
from commitlake.pipelines.replication.replicate.follow import acknowledge, copy_master
from commitlake.pipelines.replication.replicate.join import expect_joins
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.encodings.key_positions import ReadQueue
from commitlake.pipelines.storage.encodings.retry_positions import is_position_row, retry_positions
from commitlake.pipelines.storage.rocketmq.names import RESERVED_GROUP_PREFIX, retry_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.leases import running_groups
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.role import follows, promotion_refusal, settings_now
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS


def catch_up(context: JobContext, old: StoreTables, accept_loss: bool) -> None:
    """Replicate from a fenced master for the last time.

    Raises:
        BadInput: If some of it cannot be copied, unless that is accepted.
    """
    try:
        if _copy_rest(context, old):
            _warn_of_running_groups(context, old)
            return
        log_ends = [read_unverified_log_offsets(each.snapshot()).next_offset for each in (context.store, old)]
        cause = "its log does not continue this one" if log_ends[0] < log_ends[1] else None
    except Exception as failure:
        if context.is_interruption(failure):
            raise
        cause = describe_failure(failure)
    if cause is not None:
        loss = f"The rest of the old master at {old.uri} cannot be copied: {with_period(cause)}"
        if not accept_loss:
            raise promotion_refusal(
                context.store.uri,
                f"{loss} This store would lack its latest messages and consumer offsets. The old master is fenced, so "
                "neither store accepts puts.",
                "Remove the cause and retry",
            )
        context.warn(loss)
    _warn_of_unreplicated(context, old)


def _warn_of_running_groups(context: JobContext, old: StoreTables) -> None:
    if groups := running_groups(old.snapshot(), context.now_ms):
        context.warn(
            f"Consumers are still running on the old master ({', '.join(groups)}), and can no longer commit their offsets. "
            "The messages that they have consumed since their last commit will be delivered again."
        )


def _copy_rest(context: JobContext, old: StoreTables) -> bool:
    """Copy the old master's new records, metadata and offsets. Return False if it does not continue this store's log."""
    snapshot = context.store.snapshot()
    if not follows(snapshot, old.uri):  # an interrupted promotion has detached it
        return False
    master, log_end = Master.pinned(old, old.snapshot()), read_unverified_log_offsets(snapshot).next_offset
    # A master that was restored from a backup has older topics and offsets too.
    if master.end < log_end or expect_joins(snapshot, master) < log_end:
        return False
    copied = copy_master(context, master, from_last_file=False)
    if copied["copied"]:
        context.info(f"copied the last {plural(copied['copied'], 'message')} from the old master")
    # A put may still be waiting there for this replica.
    replica_id = replica_id_of(master.snapshot, context.store, None, settings_now(snapshot)["brokerId"])
    acknowledge(context, master, replica_id, copied["reached"])
    return True


def _warn_of_unreplicated(context: JobContext, old: StoreTables) -> None:
    begins, ends = (
        read_unverified_log_offsets(store.snapshot()).next_offset for store in (context.store, old)
    )
    if begins < ends:
        context.warn(
            f"the old master at {old.uri} has {ends - begins} bytes from byte {begins} on that were not replicated. They "
            "will move to its cut_rows table when it replicates from this store. Put those messages again here, except "
            "archived ones, which `archive` and `sync` fetch again"
        )
    try:
        own, theirs = context.store.snapshot(), old.snapshot()
        finished = Counter(count_finished(theirs))
        finished.subtract(count_finished(own))
        repeated = unreplicated_consumption(
            own.rows(CONSUMER_OFFSETS), theirs.rows(CONSUMER_OFFSETS), finished
        )
    except Exception as failure:  # damage in the old master must not stop a failover
        if context.is_interruption(failure):
            raise
        context.warn(
            f"the consumer offsets of the old master cannot be compared: {describe_failure(failure)}"
        )
        return
    for group, messages in repeated:
        context.warn(
            f"group {group} will consume up to {plural(messages, 'message')} again, because its latest offsets were not "
            "replicated"
        )


def unreplicated_consumption(
    new: Sequence[Row], old: Sequence[Row], finished: Mapping[tuple[str, ReadQueue], int]
) -> list[tuple[str, int]]:
    """Count, per group, how far the old master's rows of `consumer_offsets` are ahead of the new master's.

    Args:
        finished: The old master's `count_finished` minus the new master's.
    """
    with_other_keys = {(group, queue.queue) for (group, queue), count in finished.items() if count}
    replicated = {(row.group, row.topic, row.queue_id, row.client_id): row.next_offset for row in new}
    old_retries, new_retries, ahead = retry_positions(old), retry_positions(new), Counter[str]()
    for row in old:
        if is_position_row(row) or row.group.startswith(RESERVED_GROUP_PREFIX):
            continue
        queue = row.topic, row.queue_id
        furthest = row.next_offset + finished.get((row.group, ReadQueue(*queue, row.client_id)), 0)
        is_shared_retry_queue = row.topic == retry_topic(row.group) and not row.client_id
        if is_shared_retry_queue and (
            old_retries[queue] != new_retries.get(queue) or (row.group, queue) in with_other_keys
        ):
            furthest = old_retries[queue].surveyed_to  # an upper bound, because some topics may be behind
        ahead[row.group] += max(furthest - replicated.get((row.group, *queue, row.client_id), 0), 0)
    return sorted((group, messages) for group, messages in ahead.items() if messages)
