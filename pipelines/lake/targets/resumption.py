"""Decide how a target resumes: it continues, rewinds, is rebuilt, or is refused. Topics and feeds share this decision."""

from dataclasses import dataclass, replace
from typing import Literal

from commitlake.pipelines.errors import Command, StoreError
from commitlake.pipelines.lake.targets.ownership import owned_by_another
from commitlake.pipelines.lake.targets.position import Position, continues, truncated_to
from commitlake.pipelines.lake.targets.registry import own_registrations
from commitlake.pipelines.lake.targets.target import Target, TargetChange
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CUTS

Action = Literal["continue", "rewind", "rebuild", "refuse"]

OTHER_OWNER, MODIFIED, DIVERGED = "TARGET_OF_ANOTHER_STORE", "TARGET_MODIFIED", "TARGET_DIVERGED"
SCHEMA_CHANGED, BEHIND_RETENTION = "TARGET_SCHEMA_CHANGED", "TARGET_BEHIND_RETENTION"


@dataclass(frozen=True)
class Findings:
    """How a target relates to a store and its log. The defaults describe one that only lacks new messages.

    Attributes:
        offset: Its position, or 0 if it is new.
        truncated_to: The offset of a log truncation below its position, which it has not followed.
        is_same_log: Whether the log has the record with which its position ends.
        foreign_change: The operation by which another tool has changed its rows.
        is_schema_replaced: Whether the body schema of its rows is no longer among the topic's versions.
        reinterpreted_from: The first of its messages that a new version of the body schema reads differently.
        expired: Offsets that it still needs, but retention has deleted.
    """

    offset: int
    is_own: bool = True
    is_registered: bool = True
    truncated_to: int | None = None
    is_same_log: bool = True
    foreign_change: str | None = None
    is_schema_replaced: bool = False
    reinterpreted_from: int | None = None
    expired: range = range(0)

    @property
    def has_diverged(self) -> bool:
        """Whether it was derived from another log, and no recorded truncation says from where."""
        return not self.is_same_log and self.truncated_to is None


@dataclass(frozen=True)
class Resumption:
    """A decision, and the findings that it follows from.

    Attributes:
        rewinds_to: The offset from which its rows are wrong, if one is known.
        refusal: The error code of the action `refuse`.
    """

    findings: Findings
    action: Action
    rewinds_to: int | None = None
    refusal: str | None = None

    @property
    def may_lack_erasures(self) -> bool:
        """Whether the store's erasures could not reach the target for a time."""
        found = self.findings
        return not found.is_own or (found.offset > 0 and not found.is_registered)


def decide(found: Findings, *, rebuild: bool = False, take_over: bool = False) -> Resumption:
    """Refuse whenever resuming without the user's consent would lose or duplicate messages."""
    if not (found.is_own or take_over):
        return Resumption(found, "refuse", refusal=OTHER_OWNER)
    if rebuild:
        return Resumption(found, "rebuild", found.truncated_to)
    obstacles = {
        MODIFIED: found.foreign_change is not None,
        DIVERGED: found.has_diverged,
        SCHEMA_CHANGED: found.is_schema_replaced,
        BEHIND_RETENTION: bool(found.expired),
    }
    if found.offset > 0 and (refusal := next(filter(obstacles.get, obstacles), None)):
        return Resumption(found, "refuse", refusal=refusal)
    wrong = [each for each in (found.truncated_to, found.reinterpreted_from) if each is not None]
    return Resumption(found, "rewind", min(wrong)) if wrong else Resumption(found, "continue")


def find_membership(snapshot: Snapshot, target: Target, uri: str) -> Findings:
    """Find whether the store owns a target, and has registered it as `uri`."""
    is_registered = any(each.uri == uri for each in own_registrations(snapshot))
    return Findings(target.position.offset, target.belongs_to(snapshot.store.uri), is_registered)


def find_in_log(snapshot: Snapshot, log: LogOffsets, target: Target, position: Position) -> Findings:
    """Find whether the log continues from a position of the target."""
    found = Findings(position.offset, target.belongs_to(snapshot.store.uri))
    if (offset := unapplied_truncation(snapshot, log, target, position)) is not None:
        return replace(found, truncated_to=offset, is_same_log=False)
    return replace(found, is_same_log=continues(snapshot, log, position))


def unapplied_truncation(
    snapshot: Snapshot, log: LogOffsets, target: Target, position: Position | None = None
) -> int | None:
    """Return the offset of a log truncation that the target has not followed yet, if there is one."""
    if not target.belongs_to(snapshot.store.uri):
        return None  # transaction versions differ between replicas
    # A truncation is recorded before it is applied, so `cuts` is pinned after the log.
    truncations = [(row.append_seq, row.physical_offset) for row in snapshot.rows(CUTS)]
    return truncated_to(position or target.position, truncations, log.append_seq)


def expect_owner(snapshot: Snapshot, target: Target, uri: str, take_over: bool = False) -> None:
    """Raise BadInput if the target belongs to another store. This needs no look at the log."""
    found = Findings(0, target.belongs_to(snapshot.store.uri))
    expect_accepted(decide(found, take_over=take_over), snapshot, target, uri)


def expect_accepted(decision: Resumption, snapshot: Snapshot, target: Target, uri: str) -> Resumption:
    """Return a decision, or raise the StoreError of a refusal. `uri` is the target as users name it."""
    found = decision.findings
    if decision.refusal is None:
        return decision
    if decision.refusal == OTHER_OWNER:
        raise owned_by_another(snapshot, uri, target.owner)
    cause = {
        MODIFIED: f"Another tool has changed the rows of {uri} ({found.foreign_change}), so they no longer match its "
        "position. To derive them again",
        DIVERGED: f"{uri} was derived from a log that differs from this one before byte {found.offset}, as after a "
        "restore or a failover that lost messages. To make it match this log",
        SCHEMA_CHANGED: f"Topic {target.topic} has had its body schema recorded, replaced or deleted since {uri} was "
        "derived, so old and new rows would differ in meaning. To derive them again",
        BEHIND_RETENTION: f"{uri} needs the log from byte {found.expired.start}, but retention has deleted it up to "
        f"byte {found.expired.stop}. To continue without the messages in between",
    }[decision.refusal]
    remedy = rebuild_command(snapshot.store.uri, uri, take_over=not found.is_own)
    raise StoreError(f"{cause}, run {remedy}.", code=decision.refusal, remedy=remedy)


def rebuild_command(store_uri: str, uri: str, *, take_over: bool = False) -> Command:
    return Command.of("materialize", store_uri, "--to", uri, *["--take-over"] * take_over, "--rebuild")


def mark_for_erasures(change: TargetChange, decision: Resumption) -> None:
    """Record that the target may have missed erasures, or that its replaced files hold messages which the log lacks."""
    if decision.findings.has_diverged:
        change.mark_diverged()
        return
    if decision.findings.truncated_to is not None:
        change.mark_unsearched()
    if decision.may_lack_erasures:
        change.mark_unchecked()
