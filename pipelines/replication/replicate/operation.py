"""The replicate and promote operations."""

from dataclasses import dataclass, field

from commitlake.pipelines.brokers.import_store.cutover import cut_over
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.targets.ownership import take_over_advice
from commitlake.pipelines.lake.targets.registry import all_registrations
from commitlake.pipelines.replication.replicate.erasures import take_over_erasures
from commitlake.pipelines.replication.replicate.follow import (
    ReplicationOptions,
    follow,
    join_master,
)
from commitlake.pipelines.replication.replicate.master_settings import differing_settings, shown
from commitlake.pipelines.replication.replicate.promote import promote_slave
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.result import KEEP_LOWEST, OMIT_IF_NONE, SUMMED, OperationResult
from commitlake.pipelines.storage.store.role import is_mirror, settings_now
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space


@dataclass(frozen=True)
class ReplicateResult(OperationResult):
    """The outcome of a replication run.

    Attributes:
        copied: Messages copied from the master.
        max_offset: The slave's log end offset, in bytes.
        truncated_from: Offset at which the slave's diverging log was truncated, or None.
    """

    copied: int = field(metadata=SUMMED)
    max_offset: int
    truncated_from: int | None = field(metadata=KEEP_LOWEST)


@dataclass(frozen=True)
class PromoteResult(OperationResult):
    """The outcome of a promotion.

    Attributes:
        epoch: The new master's epoch.
        max_offset: Log end offset at the time of the promotion, in bytes.
        messages: For a mirror, the records that its final import appended.
    """

    epoch: int
    max_offset: int
    messages: int | None = field(default=None, metadata=OMIT_IF_NONE)


def replicate(
    context: JobContext,
    *,
    master: str | None = None,
    replica_id: str | None = None,
    from_last_file: bool = False,
) -> ReplicateResult:
    """Copy a master's new messages, topics, groups and offsets to this store, as its slave.

    Creates the store if it does not exist. After a failover, records that the new master never received are moved
    from the log to `cut_rows`. Idempotent; an interrupted run resumes.

    Args:
        master: URI of the store to replicate. Default: the current master.
        replica_id: Id under which the master tracks this slave. Default: its current id, or the next free number.
        from_last_file: Start a new slave at the master's last segment.

    Raises:
        BadInput: If the master is missing, the logs are unrelated, or the master has deleted segments that the slave needs.
    """
    slave = StoreTables(context.spark, context.store_uri)
    warn_of_stray_space(context, context.store_uri)
    link = join_master(slave, ReplicationOptions(master, replica_id, from_last_file), context.now_ms)
    own, masters = settings_now(slave.snapshot()), settings_now(link.master.snapshot)
    for name in differing_settings(own, masters):
        context.info(
            f"the slave keeps its own settings until it is promoted: {name} is {shown(own, name)} here, and "
            f"{shown(masters, name)} on the master"
        )
    return ReplicateResult(**follow(context, link, from_last_file))


def promote(
    context: JobContext, *, epoch: int | None = None, old_master: str | None = None, accept_loss: bool = False
) -> PromoteResult:
    """Promote a slave to master, or cut over from a broker to its mirror.

    A slave fences and demotes its master, copies the rest of its log, and adopts its settings, except those that identify
    a replica or would shorten a retention. A mirror imports the broker's last records and then accepts puts. An
    interrupted promotion resumes when repeated.

    Args:
        epoch: Number of the new epoch, greater than all earlier ones. Default: the next one.
        old_master: URI of the current master, which must be reachable. Default: the master that the slave follows.
        accept_loss: Promote even if messages are left behind: the master is unreachable or damaged, or the broker still
            runs, is unreadable or has state that an import omits. A reachable master that lists this store as a
            replica is still fenced and copied.

    Raises:
        BadInput: If the store is already a master, `old_master` is not its master, another slave was promoted first, or
            the promotion would lose messages.
    """
    if is_mirror(context.store.snapshot()):
        if epoch is not None or old_master is not None:
            raise BadInput(
                "--epoch and --old-master do not apply to a mirror of a broker.", code="CONFLICTING_OPTIONS"
            )
        return PromoteResult(
            max(read_epochs(context.store.snapshot())).epoch, *cut_over(context, accept_loss)
        )
    if epoch is not None and epoch < 1:
        raise BadInput(f"--epoch is {epoch}; expected 1 or more.", code="INVALID_EPOCH")
    named = None if old_master is None else _open_old_master(context, old_master)
    promotion = promote_slave(context, epoch, named, accept_loss)
    old = promotion.old
    if old is not None:
        take_over_erasures(context, old)
    registered = () if old is None else all_registrations(old.snapshot())
    if advice := take_over_advice(context.store.snapshot(), registered):
        context.warn(advice)
    context.info("run `commitlake dispatch` to make the most recently copied messages consumable")
    return PromoteResult(promotion.epoch.epoch, promotion.epoch.start_offset)


def _open_old_master(context: JobContext, uri: str) -> StoreTables:
    if not uri.strip():
        raise BadInput(
            "--old-master is empty; give the current master's URI, or omit the option.",
            code="INVALID_OPTION",
        )
    old = StoreTables(context.spark, uri)
    if not old.exists():
        raise BadInput(
            f"--old-master: there is no store at {old.uri!r}; if that store is lost, replace the option with --accept-loss.",
            code="STORE_NOT_FOUND",
        )
    return old
