"""The send status of a put: whether enough replicas have its messages (docs/rocketmq/consume-filter-ha.md 5.4)."""

from collections.abc import Callable
from enum import StrEnum

from tenacity import RetryError, Retrying, retry_if_result, stop_after_delay, wait_fixed

from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.replicas import is_acknowledged, read_slaves
from commitlake.pipelines.storage.store.role import settings_now
from commitlake.pipelines.storage.store.running_slaves import has_running_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot

# Polling interval for the replicas table. A slave acknowledges with a commit, so faster polling gains little.
POLL_SECONDS = 0.25
# How long a SYNC_MASTER waits by default for a slave that keeps running.
RUNNING_SLAVE_WAIT_MS = 60_000


class SendStatus(StrEnum):
    """RocketMQ's send statuses. With each of them the messages are in the log and must not be put again.

    Attributes:
        SEND_OK: The required replicas have the messages.
        FLUSH_SLAVE_TIMEOUT: Too few slaves acknowledged the messages in time.
        SLAVE_NOT_AVAILABLE: A SYNC_MASTER needed an acknowledgement, but no slave is registered and in sync.
    """

    SEND_OK = "SEND_OK"
    FLUSH_SLAVE_TIMEOUT = "FLUSH_SLAVE_TIMEOUT"
    SLAVE_NOT_AVAILABLE = "SLAVE_NOT_AVAILABLE"


def await_replicas(context: JobContext, end: Callable[[], int], wait_ms: int | None) -> SendStatus:
    """Wait up to `wait_ms` for enough slaves to acknowledge the offset that `end` returns.

    If `wait_ms` is None, a SYNC_MASTER waits only for a slave that keeps running, and an ASYNC_MASTER returns SEND_OK
    without checking.
    """
    snapshot = context.store.snapshot()
    if wait_ms is None and settings_now(snapshot)["brokerRole"] != "SYNC_MASTER":
        return SendStatus.SEND_OK
    offset = end()
    if is_acknowledged(snapshot, offset):
        return SendStatus.SEND_OK
    if wait_ms is None and has_running_slave(snapshot):
        wait_ms = RUNNING_SLAVE_WAIT_MS
    elif wait_ms:
        context.info(f"waiting at most {wait_ms:,} ms for slaves to acknowledge offset {offset:,}")
    poll = Retrying(
        stop=stop_after_delay((wait_ms or 0) / 1_000),
        wait=wait_fixed(POLL_SECONDS),
        retry=retry_if_result(lambda acknowledged: not acknowledged),
    )
    try:
        poll(lambda: is_acknowledged(context.store.snapshot(), offset))
    except RetryError:
        snapshot = context.store.snapshot()
        has_slave = any(slave.in_sync for slave in read_slaves(snapshot).values())
        is_unavailable = settings_now(snapshot)["brokerRole"] == "SYNC_MASTER" and not has_slave
        status = SendStatus.SLAVE_NOT_AVAILABLE if is_unavailable else SendStatus.FLUSH_SLAVE_TIMEOUT
        context.warn(f"{status}: {_describe_lag(snapshot, offset)}")
        return status
    return SendStatus.SEND_OK


def _describe_lag(snapshot: Snapshot, offset: int) -> str:
    settings, slaves = settings_now(snapshot), read_slaves(snapshot)
    positions = [f"{name} is at offset {slave.acked_offset}" for name, slave in sorted(slaves.items())]
    required = "all in-sync" if settings["allAckInSyncStateSet"] else settings["inSyncReplicas"]
    return (
        f"the messages are in the log up to offset {offset}, but not yet on {required} replicas including this store "
        f"({'; '.join(positions) or 'no slave has reported'}). Do not put them again; run `commitlake replicate` for the "
        "slaves."
    )
