"""Find the master that a promotion replaces, and check that the two stores can swap roles."""

import shlex

from commitlake.pipelines.errors import BadInput, describe_failure
from commitlake.pipelines.reading.query.replicas import open_replica
from commitlake.pipelines.replication.replicate.join import compare_logs, joining_point
from commitlake.pipelines.replication.replicate.master import Master
from commitlake.pipelines.storage.log.one_row import diverging_record, last_row
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.former_replicas import read_former_replicas
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.lock import is_same_directory
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.replicas import MASTERS_ID, has_followed, read_replicas
from commitlake.pipelines.storage.store.role import follows, is_slave, master_of, promotion_refusal
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables


def known_master(snapshot: Snapshot, accept_loss: bool) -> StoreTables | None:
    """Open the master that a slave's promotion must fence. None if there is none, or the loss is accepted.

    Raises:
        BadInput: If that master is unreachable or does not know this store, or another reachable store was promoted first.
    """
    store, uri = snapshot.store, master_of(snapshot)
    if uri is None:  # an interrupted promotion has detached the slave, or it has never replicated
        return _fenced_master(snapshot)
    known = open_replica(store.spark, uri)
    if known is None:
        refusal = _unreachable(store.uri, uri)
    elif follows(theirs := known.snapshot(), store.uri):
        return known
    elif (successor := master_of(theirs)) is not None and open_replica(store.spark, successor) is None:
        refusal = _unreachable(store.uri, successor)
    else:
        expect_not_promoted_over(theirs, store.uri)
        if _may_know(theirs, store.uri):
            return known
        # Promoting a restored copy of a slave, as a drill does, must not stop the original's master unasked.
        refusal = promotion_refusal(
            store.uri,
            f"The master at {uri} does not list {store.uri} as a replica, so this store is a copy, or was moved or "
            "forgotten. Unless that master is fenced, both stores accept puts, and this one lacks its latest messages.",
            f"To replace that master, add `--old-master {shlex.quote(uri)}`",
        )
    if not accept_loss:
        raise refusal
    return None


def _unreachable(uri: str, master_uri: str) -> BadInput:
    return promotion_refusal(
        uri,
        f"The master at {master_uri} is unreachable, so it cannot be fenced, and the messages that it accepted after the "
        "last replication cannot be copied. If it is still running, both stores would accept puts.",
        "Restore access to it and retry",
    )


def _may_know(master: Snapshot, uri: str) -> bool:
    """Return whether a master lists a store as a current or former replica, or is too damaged to tell."""
    try:
        listed = [*(each.uri for each in read_replicas(master).values()), *read_former_replicas(master)]
    except Exception:  # fencing reads the same tables, and reports the damage
        return True
    return any(is_same_directory(each, uri) for each in listed)


def _last_master_uri(snapshot: Snapshot) -> str | None:
    """Return the URI of the slave's master, even if an interrupted promotion has already detached the slave."""
    itself = read_replicas(snapshot).get(MASTERS_ID)
    return master_of(snapshot) or (itself.uri if itself is not None else None) or None


def _fenced_master(snapshot: Snapshot) -> StoreTables | None:
    """Open the old master if it already follows this slave."""
    uri = _last_master_uri(snapshot)
    for candidate in read_former_replicas(snapshot) if uri is None else [uri]:
        replica = open_replica(snapshot.store.spark, candidate)
        if replica is not None and follows(replica.snapshot(), snapshot.store.uri):
            return replica
    return None


def warn_unless_fenced(context: JobContext, before: Snapshot) -> None:
    """Name the command that demotes an old master which still accepts puts. `before` precedes the promotion."""
    if _fenced_master(before) is None:
        uri = _last_master_uri(before)
        context.warn(
            f"the old master{f' at {uri}' if uri else ''} is not fenced: it still accepts messages, which will be "
            f"truncated later. As soon as it is reachable, run `commitlake replicate --store {shlex.quote(uri or 'OLD')} "
            f"--master {shlex.quote(context.store.uri)}`"
        )


def expect_no_own_holes(snapshot: Snapshot, old: Snapshot) -> None:
    """Raise BadInput if the slave has lost a range of the log that its master still has."""
    for hole in holes_of_log(snapshot):
        is_shared = any(
            each.from_offset <= hole.from_offset and hole.to_offset <= each.to_offset
            for each in holes_of_log(old)
        )
        if not is_shared and hole.to_offset > read_unverified_log_offsets(old).min_offset:
            raise promotion_refusal(
                snapshot.store.uri,
                f"The store at {snapshot.store.uri} has lost bytes {hole.from_offset} to {hole.to_offset} of the log "
                f"({hole.reason}), which its master at {old.store.uri} still has.",
                "Promote an intact slave instead",
            )


def expect_its_master(snapshot: Snapshot, old: StoreTables) -> None:
    known = master_of(snapshot)
    if is_same_directory(old.uri, snapshot.store.uri):
        raise BadInput(
            f"--old-master is {old.uri}, which is the store to be promoted; give the URI of its master.",
            code="WRONG_OLD_MASTER",
        )
    if known is not None and not is_same_directory(known, old.uri):
        raise BadInput(
            f"--old-master is {old.uri}, but the store at {snapshot.store.uri} follows {known}. "
            "Give that URI as --old-master.",
            code="WRONG_OLD_MASTER",
        )
    expect_not_promoted_over(old.snapshot(), snapshot.store.uri)


def expect_one_log(context: JobContext, new: Master, old: StoreTables, accept_loss: bool) -> None:
    """Raise BadInput unless this store's log derives from the old master's, so that the two can swap roles.

    Args:
        new: This store, with the epochs it will have after the promotion.
        accept_loss: Also allow the slave's own master if their logs have diverged.
    """
    before = old.snapshot()
    if follows(before, new.uri):  # resuming an interrupted promotion
        return
    if master_of(new.snapshot) is None:
        _expect_would_follow(before, new)
    elif accept_loss:
        return
    elif has_followed(new.snapshot, old.uri):
        _expect_not_diverged(context, new.snapshot, before)
    else:
        _expect_has_joined(
            new.snapshot, Master(old, before, read_unverified_log_offsets(before), read_epochs(before))
        )


def _expect_would_follow(old: Snapshot, new: Master) -> None:
    """Raise BadInput if the store given as --old-master has a log unrelated to that of the store being promoted."""
    try:
        compare_logs(old, new).expect_related(joining_point(old, new))
    except BadInput as error:
        raise BadInput(
            f"--old-master is {old.store.uri}, but its log is unrelated to that of {new.uri}, so it never was its master. "
            "Nothing was changed; give the actual master, or omit --old-master.",
            code="WRONG_OLD_MASTER",
        ) from error


def _expect_not_diverged(context: JobContext, snapshot: Snapshot, old: Snapshot) -> None:
    """Raise BadInput if the old master was restored from a backup and has accepted different messages since.

    A restored master without new messages is merely behind and can catch up. If the old master's log is unreadable, this
    only warns, so that the promotion can still fence it.
    """
    shared_end = min(read_unverified_log_offsets(each).next_offset for each in (snapshot, old))
    last_row(snapshot, shared_end)  # outside the try, so that damage in the slave is not ignored
    try:
        apart = diverging_record(snapshot, shared_end, old)
    except Exception as failure:  # a missing file surfaces as several exception types
        context.warn(
            f"the log of the old master at {old.store.uri} cannot be compared with this one: {describe_failure(failure)}"
        )
        return
    if apart is not None:
        raise BadInput(
            f"The old master at {old.store.uri} and the store at {snapshot.store.uri} have different records at byte "
            f"{apart.physical_offset}: the master was restored or truncated and has accepted messages since. Nothing was "
            f"changed. `commitlake replicate --store {shlex.quote(snapshot.store.uri)}` reports the difference. To "
            "continue from the slave's log, promote it with --accept-loss and put the master's extra messages again.",
            code="LOG_DIVERGED",
        )


def _expect_has_joined(snapshot: Snapshot, old: Master) -> None:
    """Raise BadInput if a newly demoted slave still has records that its master lacks."""
    try:
        is_part = joining_point(snapshot, old) == read_unverified_log_offsets(snapshot).next_offset
    except BadInput:
        is_part = False
    if not is_part:
        raise BadInput(
            f"The store at {snapshot.store.uri} has not replicated from {old.uri} since becoming its slave, and has records "
            "that the master lacks. Nothing was changed; run `commitlake replicate --store "
            f"{shlex.quote(snapshot.store.uri)} --master {shlex.quote(old.uri)}` first to truncate them.",
            code="REPLICATION_REQUIRED",
        )


def expect_not_promoted_over(snapshot: Snapshot, new_uri: str) -> None:
    """Raise BadInput if the old master is already a slave of another store."""
    if is_slave(snapshot) and not follows(snapshot, new_uri):
        raise BadInput(
            f"Another store was promoted first: the old master at {snapshot.store.uri} now follows "
            f"{master_of(snapshot) or 'no master'}. Point this store at the new master with "
            f"`commitlake replicate --store {shlex.quote(new_uri)} --master {shlex.quote(master_of(snapshot) or 'URI')}`.",
            code="PROMOTED_ELSEWHERE",
        )
