"""Promote a slave to master (docs/rocketmq/consume-filter-ha.md 5.5).

Each step is an idempotent commit:

1. Demote the old master and fence its log, so that appends already planned there are rejected.
2. Copy the rest of its log, and adopt its settings.
3. Detach this store from its master and fence its own log, so that replication into it stops.
4. Start a new epoch at the log end offset.
5. Take the master role.

If two slaves are promoted concurrently, the second one fails at step 1. If step 1 or 2 is impossible, the promotion
continues only if the user accepts the loss.
"""

import shlex
from dataclasses import asdict, dataclass, replace
from functools import partial

from commitlake.pipelines.errors import BadInput, describe_failure, with_period
from commitlake.pipelines.maintenance.recovery.truncation import truncate_damaged_append
from commitlake.pipelines.replication.replicate.acks import demotion_writes
from commitlake.pipelines.replication.replicate.catch_up import catch_up
from commitlake.pipelines.replication.replicate.fence import plan_verified_fence
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.replication.replicate.master_settings import (
    adopt_settings,
    recorded_master_settings,
)
from commitlake.pipelines.replication.replicate.old_master import (
    expect_its_master,
    expect_no_own_holes,
    expect_not_promoted_over,
    expect_one_log,
    known_master,
    warn_unless_fenced,
)
from commitlake.pipelines.replication.replicate.truncate import finish_truncation
from commitlake.pipelines.storage.provisioning.create import make_table
from commitlake.pipelines.storage.rocketmq.settings import SETTINGS, Settings
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.epochs import (
    FIRST_EPOCH,
    MAX_USER_EPOCH,
    Epoch,
    Epochs,
    read_epochs,
    with_promotion,
)
from commitlake.pipelines.storage.store.former_replicas import (
    former_replica_writes,
    other_directories,
    read_former_replicas,
)
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.replicas import MASTERS_ID, read_replicas
from commitlake.pipelines.storage.store.role import (
    NO_MASTER,
    SLAVE,
    expect_master,
    follows,
    is_slave,
    master_of,
    promotion_refusal,
    settings_now,
)
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CUT_ROWS, CUTS, EPOCHS, REPLICAS, STORE_SETTINGS


@dataclass(frozen=True)
class Promotion:
    """The new master's current epoch, and the old master if it is fenced."""

    epoch: Epoch
    old: StoreTables | None


@dataclass(frozen=True)
class _Succession:
    """The epoch number (None for the next one), `brokerRole` and settings with which a slave becomes the master."""

    epoch: int | None
    role: str
    settings: Settings | None


def promote_slave(
    context: JobContext, epoch: int | None, old: StoreTables | None, accept_loss: bool
) -> Promotion:
    """Promote the context's store to master.

    A store that is already a master starts a new epoch if `epoch` is higher than its own. This resolves a split brain,
    because the other master can then replicate from it.

    Args:
        epoch: Number of the new epoch; None for the next one.
        old: The master to fence; None for the one that the slave follows.
        accept_loss: Continue if the old master cannot be fenced, or has messages that cannot be copied.

    Raises:
        BadInput: If the store is a master and this call does not repeat its promotion, `old` is not its master, another
            slave was promoted first, or the promotion would lose messages.
    """
    store = context.store
    _expect_room_after(epoch)
    if not is_slave(store.snapshot()):
        return Promotion(_promote_master(context, epoch, old), old)
    _finish_truncation(context)
    snapshot = store.snapshot()
    # A slave is detached only after it has copied everything, or the loss was accepted.
    accept_loss = accept_loss or master_of(snapshot) is None
    old = old or known_master(snapshot, accept_loss)
    succession = None if old is None else _fence(context, snapshot, old, epoch, accept_loss)
    if old is None or succession is None:
        _promotion(snapshot, epoch)  # validates the epoch number before the first write
        old, succession = (
            None,
            _Succession(epoch, _role_of_master(snapshot), recorded_master_settings(snapshot)),
        )
    else:
        catch_up(context, old, accept_loss)
    _warn_of_holes(context, snapshot)
    _adopt_master_settings(context, succession.settings)
    remember_replicas = partial(_plan_former_replicas, old=old)
    context.commit(remember_replicas)  # detaching discards the master's URI
    context.commit(_plan_detach)
    context.commit(partial(plan_verified_fence, master_uri=NO_MASTER))
    _finish_truncation(context)
    context.commit(partial(_plan_epoch, number=succession.epoch, of=NO_MASTER))
    context.commit(remember_replicas)  # a concurrent `replicate` may have changed both lists
    context.commit(_plan_no_replicas)
    context.commit(partial(_plan_master, role=succession.role))
    context.commit(_plan_no_master)
    if old is None:
        warn_unless_fenced(context, snapshot)
    return Promotion(_current_epoch(store.snapshot()), old)


def _promote_master(context: JobContext, epoch: int | None, old: StoreTables | None) -> Epoch:
    snapshot = context.store.snapshot()
    context.commit(_plan_no_master)
    if epoch is None or old is not None or epoch <= max(read_epochs(snapshot)).epoch:
        return _promoted_before(snapshot, epoch, old)
    context.commit(partial(_plan_later_epoch, number=epoch))
    context.warn(
        f"the store at {context.store.uri} was already a master; started epoch {epoch} and changed nothing else"
    )
    return _current_epoch(context.store.snapshot())


def _fence(
    context: JobContext, snapshot: Snapshot, old: StoreTables, epoch: int | None, accept_loss: bool
) -> _Succession | None:
    """Check, demote and fence the old master. Return None if it is too damaged or read-only, and that is accepted."""
    try:
        expect_its_master(snapshot, old)
        before = old.snapshot()
        _expect_later(epoch, before)
        role = _role_of_master(before) if is_slave(before) else str(settings_now(before)["brokerRole"])
        last = max(read_epochs(snapshot)).epoch, max(read_epochs(before)).epoch
        number = max(last) + 1 if epoch is None else epoch
        promoted = Master(context.store, snapshot, read_log_offsets(snapshot), _promotion(snapshot, number))
        expect_one_log(context, promoted, old, accept_loss)
        if not accept_loss:
            expect_no_own_holes(snapshot, before)
        _depose(context, old, settings_now(snapshot)["brokerId"] or 1)
        context.commit(partial(_plan_former_replicas, old=old))
        return _Succession(number, role, settings_now(old.snapshot()))
    except Exception as failure:
        if isinstance(failure, BadInput) or context.is_interruption(failure):
            raise
        cause = f"The master at {old.uri} cannot be fenced: {with_period(describe_failure(failure))}"
        if not accept_loss:
            raise promotion_refusal(
                context.store.uri,
                f"{cause} Both stores would accept puts, and this one would lack its latest messages.",
                "Remove the cause and retry",
            ) from failure
        context.warn(cause)
        return None


def _warn_of_holes(context: JobContext, snapshot: Snapshot) -> None:
    for hole in holes_of_log(snapshot):
        context.warn(
            f"the store at {context.store.uri} has lost bytes {hole.from_offset} to {hole.to_offset} of the log "
            f"({hole.reason}): other replicas or the old master may still have them"
        )


def _expect_room_after(epoch: int | None) -> None:
    if epoch is not None and epoch > MAX_USER_EPOCH:
        raise BadInput(
            f"--epoch is {epoch}; expected at most {MAX_USER_EPOCH}, to leave room for later promotions. Use a smaller "
            "number or omit the option.",
            code="INVALID_EPOCH",
        )


def _depose(context: JobContext, old: StoreTables, broker_id: int) -> None:
    """Demote and fence the old master.

    If its last append is damaged, that append is truncated first. Fencing adds an empty commit, which would hide the
    damage because only the latest commit is verified.
    """
    new_uri = context.store.uri
    for table in (CUTS, CUT_ROWS):
        make_table(old, table)
    damage = truncate_damaged_append(old)
    if damage is not None:
        context.warn(
            f"the old master at {old.uri} was damaged: {damage}. Its rows are kept in cut_rows there"
        )
    commit(old, partial(_plan_demotion, new_uri=new_uri, broker_id=broker_id, now_ms=context.now_ms))
    commit(old, partial(plan_verified_fence, master_uri=new_uri))


def _adopt_master_settings(context: JobContext, masters: Settings | None) -> None:
    if masters is not None:
        adopt_settings(context, masters)
    elif master_of(context.store.snapshot()) is not None:
        context.warn(
            "this store keeps its own settings, because no replication has recorded those of the old master. Check "
            "inSyncReplicas and fileReservedTime with `commitlake settings`"
        )


def _role_of_master(snapshot: Snapshot) -> str:
    """Return the master's `brokerRole` as of the last replication, or the default role if it is unknown."""
    known = read_replicas(snapshot).get(MASTERS_ID)
    return str(SETTINGS["brokerRole"].default) if known is None or known.role == SLAVE else known.role


def _finish_truncation(context: JobContext) -> None:
    """Complete a truncation that an interrupted `replicate` recorded, and warn about it."""
    truncated_from = finish_truncation(context.store)
    if truncated_from is not None:
        context.warn(
            f"completed an interrupted truncation of the log at byte {truncated_from}: the previous master never had the "
            "records after it. They are kept in cut_rows"
        )


def _current_epoch(snapshot: Snapshot) -> Epoch:
    return max(read_epochs(snapshot))


def _promoted_before(snapshot: Snapshot, epoch: int | None, old: StoreTables | None) -> Epoch:
    """Return the current epoch if the arguments repeat a completed promotion; otherwise raise BadInput."""
    last = max(read_epochs(snapshot))
    is_fenced = old is not None and follows(old.snapshot(), snapshot.store.uri)
    is_of_this_number = epoch == last.epoch or (epoch is None and is_fenced)
    if is_of_this_number and (old is None or is_fenced):
        return _current_epoch(snapshot)
    to_do = "to fail over, promote one of its slaves"
    if old is not None and not is_fenced:
        to_do += (
            f". The store at {old.uri} is not fenced; demote it with `commitlake replicate --store {shlex.quote(old.uri)} "
            f"--master {shlex.quote(snapshot.store.uri)}`"
        )
    raise BadInput(
        f"The store at {snapshot.store.uri} is already a master (brokerRole {settings_now(snapshot)['brokerRole']}, epoch "
        f"{last.epoch}); {to_do}.",
        code="ALREADY_MASTER",
    )


def _expect_later(epoch: int | None, old: Snapshot) -> None:
    last = max(read_epochs(old)).epoch
    if epoch is not None and epoch <= last:
        raise BadInput(
            f"--epoch is {epoch}, but the old master's last epoch is {last}; use a greater number or omit the option.",
            code="INVALID_EPOCH",
        )


def _plan_demotion(snapshot: Snapshot, new_uri: str, broker_id: int, now_ms: int) -> Plan:
    """Plan demoting the old master to a slave, with the broker id that the new master had."""
    expect_not_promoted_over(snapshot, new_uri)
    if is_slave(snapshot):
        return Plan()
    role = _settings(snapshot, {"brokerRole": SLAVE, "haMasterAddress": new_uri, "brokerId": str(broker_id)})
    return Plan((*demotion_writes(snapshot, now_ms), *role.writes))


def _plan_former_replicas(snapshot: Snapshot, old: StoreTables | None) -> Plan:
    """Plan remembering the old master and every replica that it or this store knows."""
    uris = [master_of(snapshot) or NO_MASTER, NO_MASTER if old is None else old.uri]
    for known in (snapshot, *([] if old is None else [old.snapshot()])):
        uris += [*read_former_replicas(known), *(each.uri for each in read_replicas(known).values())]
    others = other_directories((uri for uri in uris if uri != NO_MASTER), [snapshot.store.uri])
    return Plan(former_replica_writes(snapshot, others))


def _plan_detach(snapshot: Snapshot) -> Plan:
    if not is_slave(snapshot) or master_of(snapshot) is None:
        return Plan()
    return _settings(snapshot, {"haMasterAddress": NO_MASTER})


def _plan_epoch(snapshot: Snapshot, number: int | None, of: str | None) -> Plan:
    """Plan starting a new leader epoch at the log end offset. The plan is empty if that epoch is already recorded."""
    epochs = _promotion(snapshot, number)
    if list(epochs) == list(read_epochs(snapshot)):
        return Plan()
    rows = [(each.epoch, each.start_offset) for each in epochs]
    return Plan((snapshot.replace(EPOCHS, rows),), follows_master=of)


def _promotion(snapshot: Snapshot, number: int | None) -> Epochs:
    """Return the epoch history after the promotion, which an interrupted run may already have recorded."""
    epochs, log_end = read_epochs(snapshot), read_log_offsets(snapshot).next_offset
    is_recorded = max(epochs) == Epoch(number or 0, log_end) != FIRST_EPOCH
    return epochs if is_recorded else with_promotion(epochs, log_end, number)


def _plan_later_epoch(snapshot: Snapshot, number: int) -> Plan:
    """Plan a higher epoch for an existing master, so that it wins over a concurrently promoted store."""
    expect_master(snapshot)
    return _plan_epoch(snapshot, number, of=None)


def _plan_no_replicas(snapshot: Snapshot) -> Plan:
    """Plan clearing the replica list. Slaves register again when they replicate from the new master.

    The old master's row stays for now, without its URI, because it holds the `brokerRole` that this store will adopt.
    """
    known = read_replicas(snapshot)
    kept = {MASTERS_ID: replace(known[MASTERS_ID], uri=NO_MASTER)} if MASTERS_ID in known else {}
    # Written even if unchanged, so that a concurrent replicate run that is about to write this table conflicts.
    rows = [asdict(each) for each in kept.values()]
    return Plan((snapshot.replace(REPLICAS, rows),), follows_master=NO_MASTER)


def _plan_no_master(snapshot: Snapshot) -> Plan:
    """Plan the last step of a promotion: removing the old master's row from the new master's `replicas` table."""
    known = read_replicas(snapshot)
    kept = {name: each for name, each in known.items() if name != MASTERS_ID}
    return Plan() if is_slave(snapshot) else Plan(write_if_changed(snapshot, REPLICAS, known, kept))


def _plan_master(snapshot: Snapshot, role: str) -> Plan:
    if not is_slave(snapshot):
        return Plan()
    plan = _settings(snapshot, {"brokerRole": role, "haMasterAddress": NO_MASTER, "brokerId": "0"})
    return Plan(plan.writes, follows_master=NO_MASTER)


def _settings(snapshot: Snapshot, changes: dict[str, str]) -> Plan:
    given = {**settings_now(snapshot).given, **changes}
    if not given["haMasterAddress"]:
        del given["haMasterAddress"]
    return Plan((snapshot.replace(STORE_SETTINGS, sorted(given.items())),))
