"""Decide which messages the refresh of a topic's target applies, and the position at which it ends."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.query_size import QuerySize
from commitlake.pipelines.errors import BadInput, Command
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.doubts import DoubtMarks
from commitlake.pipelines.lake.targets.position import (
    Position,
    fingerprint_before,
    for_topic,
    schema_hashes,
)
from commitlake.pipelines.lake.targets.resumption import (
    Findings,
    Resumption,
    decide,
    expect_accepted,
    expect_owner,
    find_in_log,
    unapplied_truncation,
)
from commitlake.pipelines.lake.targets.sessions import size_of_range
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.body_errors import first_emptied
from commitlake.pipelines.lake.topics.schema_changes import first_reinterpreted
from commitlake.pipelines.lake.topics.shared_scan import SharedScan
from commitlake.pipelines.storage.log.archive_positions import Outages
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_log_offsets
from commitlake.pipelines.storage.store.replicas import confirm_offset
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot

Options = Mapping[str, str | Sequence[str] | bool | None]


@dataclass(frozen=True)
class RefreshRequest:
    """A request to refresh one target.

    Attributes:
        options: The arguments of `Definition.with_options`.
        scan: New messages that were read for several targets.
        spacing: In a repeating run, it may leave an upsert target to a later refresh.
        lake: The directory of `sync` that contains the target. Its mode decides who can read a new table.
    """

    topic: str | None = None
    options: Options = field(default_factory=dict)
    rebuild: bool = False
    take_over: bool = False
    scan: SharedScan | None = None
    spacing: RewriteSpacing | None = None
    lake: str | None = None


def requested_definition(target: Target, store: OpenStore, request: RefreshRequest) -> Definition:
    """Return the definition to refresh an existing target with. Raises BadInput if the request does not fit the target."""
    stored = target.definition
    if stored is None:
        remedy = Command.of("materialize", store.uri, "--to", target.uri, "--unregister")
        raise BadInput(
            f"There is no materialized table at {target.uri}. Create it again with --topic and its other options, or "
            f"remove it from the store with {remedy}.",
            code="TARGET_NOT_FOUND",
            remedy=remedy,
        )
    if request.topic not in (None, stored.topic):
        raise BadInput(
            f"{target.uri} holds topic {stored.topic!r}, not {request.topic!r}; choose another location.",
            code="TARGET_OF_ANOTHER_TOPIC",
        )
    expect_owner(Snapshot(store), target, target.uri, request.take_over)
    definition = stored.with_options(**request.options)  # type: ignore[arg-type]
    changed = definition.changed_options(stored)
    if changed and target.position.has_started and not request.rebuild:
        raise BadInput(
            f"{target.uri} was created with a different {' and '.join(changed)}. Add --rebuild to apply the change, or "
            "leave out the option to keep the stored value.",
            code="TARGET_DEFINITION_CHANGED",
        )
    return definition


def find_resumption(snapshot: Snapshot, log: LogOffsets, target: Target, rebuild: bool = False) -> Findings:
    """Compare a topic's target with the log. `log` starts where the topic's retained messages do."""
    position = target.position
    found = find_in_log(snapshot, log, target, position)
    if rebuild or not position.has_started:
        return found
    return replace(
        found,
        foreign_change=next(reversed(target.foreign_changes()), None),
        is_schema_replaced=position.body_schema not in schema_hashes(snapshot, target.topic or ""),
        expired=range(position.offset, log.min_offset),
    )


def needs_only_new_messages(snapshot: Snapshot, log: LogOffsets, target: Target) -> bool:
    """Return whether a target is up to date, apart from messages after its position."""
    return (
        _has_latest_schema(snapshot, target)
        and not is_uncounted(target)
        and decide(find_resumption(snapshot, log, target)).action == "continue"
    )


def is_uncounted(target: Target) -> bool:
    """Return whether a target was last refreshed by a release that made every field NULL if one did not fit."""
    return DoubtMarks.of(target).total_body_errors(target) is None


def _has_latest_schema(snapshot: Snapshot, target: Target) -> bool:
    return target.position.body_schema == schema_hashes(snapshot, target.topic or "")[-1]


@dataclass(frozen=True)
class RefreshPlan:
    """The messages that a refresh applies, at the offsets [start, end).

    Attributes:
        log: Its start is that of the topic's retained messages.
        is_rebuild: Whether no row of a retained message stays, as in a new target.
        replays: Whether it reads all retained messages.
        outages: The topic's `Outages.changes`, as of a time before the log was read. 0 unless the log's order matters.
    """

    snapshot: Snapshot
    log: LogOffsets
    definition: Definition
    decision: Resumption
    is_rebuild: bool
    replays: bool
    start: int
    end: int
    marks: DoubtMarks
    outages: int

    @property
    def is_small_append(self) -> bool:
        """Whether it reads few messages, and none of the target's rows."""
        is_append = self.decision.action == "continue" and not self.definition.upsert_key
        return is_append and size_of_range(self.start, self.end) is QuerySize.SMALL

    @property
    def may_wait(self) -> bool:
        """Whether it only applies new messages to an upsert target, whose rows are otherwise right."""
        is_routine = self.decision.action == "continue" and self.decision.findings.is_own
        return is_routine and bool(self.definition.upsert_key)

    def bounds(self, stored: StructType) -> dict[str, int]:
        """Return, by column, the value below which the stored rows stay."""
        bounds = {} if self.decision.rewinds_to is None else {OFFSET: self.decision.rewinds_to}
        if self.replays:
            column = VERSION if VERSION in stored.names else OFFSET
            bounds[column] = min(self.log.min_offset, bounds.get(column, self.log.min_offset))
        return bounds


def plan_refresh(context: JobContext, target: Target, request: RefreshRequest) -> RefreshPlan:
    """Decide how the target resumes, and which messages that takes."""
    definition, position = requested_definition(target, context.store, request), target.position
    # The log is pinned after the target, so that a deletion from the log and then the target makes this change conflict.
    snapshot = context.store.snapshot()
    follows_log = definition.upsert_key and not definition.order_by
    outages = Outages.read(snapshot, [definition.topic]).changes[definition.topic] if follows_log else 0
    log = read_log_offsets(snapshot)
    is_rebuild = request.rebuild or not position.has_started
    is_known = target.belongs_to(context.store.uri) and unapplied_truncation(snapshot, log, target) is None
    log = for_topic(snapshot, log, definition.topic, position if is_known and not is_rebuild else None)

    decided = partial(decide, rebuild=request.rebuild, take_over=request.take_over)
    found = find_resumption(snapshot, log, target, request.rebuild)
    decision = expect_accepted(decided(found), snapshot, target, target.uri)
    if not is_rebuild:  # this may scan the log, so it follows the refusals
        reinterpreted = first_reinterpreted(snapshot, definition.topic, position, log.min_offset)
        emptied = first_emptied(snapshot, target, log.min_offset) if is_uncounted(target) else None
        first = min((each for each in (reinterpreted, emptied) if each is not None), default=None)
        decision = decided(replace(found, reinterpreted_from=first))

    # Rewinding a key needs its earlier states, which may be anywhere in the log.
    replays = is_rebuild or (decision.action == "rewind" and bool(definition.upsert_key))
    resumed_at = position.offset if decision.rewinds_to is None else decision.rewinds_to
    start = log.min_offset if replays else max(log.min_offset, resumed_at)
    end = max(start, confirm_offset(snapshot, log.next_offset))
    return RefreshPlan(
        snapshot, log, definition, decision, is_rebuild, replays, start, end, DoubtMarks.of(target), outages
    )


def is_up_to_date(plan: RefreshPlan, target: Target) -> bool:
    """Return whether a refresh has nothing to commit."""
    return (
        plan.decision.action == "continue"
        and plan.decision.findings.is_own
        and (plan.end, plan.definition) == (target.position.offset, target.definition)
        and _has_latest_schema(plan.snapshot, target)
        and not is_uncounted(target)
    )


def common_end(plan: RefreshPlan) -> int:
    """Return the offset below which the target was derived from this log. A log that differs does so from its failover."""
    found = plan.decision.findings
    if found.truncated_to is not None:
        return found.truncated_to
    return found.offset if found.is_same_log else read_epochs(plan.snapshot)[-1].start_offset


def end_position(plan: RefreshPlan) -> Position:
    """Return the target's position after the refresh."""
    snapshot, log = plan.snapshot, plan.log
    body_schema = schema_hashes(snapshot, plan.definition.topic)[-1]
    return Position(
        plan.end, fingerprint_before(snapshot, plan.end), log.append_seq, body_schema, log.min_offset
    )
