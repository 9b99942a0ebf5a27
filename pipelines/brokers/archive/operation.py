"""The archive operation: append the new messages of a running cluster's topics to the store."""

import math
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache, partial
from itertools import groupby
from operator import attrgetter

from commitlake.pipelines.brokers.archive.appending import (
    plan_append,
    plan_checkpoint,
    plan_positions,
    plan_topics,
    unwritable_topics,
)
from commitlake.pipelines.brokers.archive.checkpoints import checkpoint_schedule
from commitlake.pipelines.brokers.archive.completion import Completion, topics_that_need_tables
from commitlake.pipelines.brokers.archive.cutoffs import QueueProbe, by_topic, oldest_ranges, with_common_end
from commitlake.pipelines.brokers.archive.merging import merge_topic
from commitlake.pipelines.brokers.archive.staging import PullRules, staged_ranges
from commitlake.pipelines.brokers.archive.survey import (
    FIRST,
    LAST,
    RESUME,
    ArchiveRequest,
    QueueState,
    Survey,
    make_readable_command,
    recovery_command,
    survey_cluster,
)
from commitlake.pipelines.brokers.remoting import errors
from commitlake.pipelines.brokers.remoting.access import Endpoint, resolve_access
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.errors import RemotingError, raise_if_partial
from commitlake.pipelines.brokers.remoting.pulling import PullRange, fair_shares
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.errors import BadInput, as_sentence
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.status import order_dependent_targets
from commitlake.pipelines.maintenance.erase.incoming import record_archived
from commitlake.pipelines.messaging.consume.options import conflict, expect_number, parse_names
from commitlake.pipelines.patterns import is_pattern
from commitlake.pipelines.storage.log.archive_positions import (
    Outages,
    Positions,
    outage_writes,
    read_archive_positions,
)
from commitlake.pipelines.storage.log.time_marks import ARCHIVED, SYNCED, TimeMark, record_marks
from commitlake.pipelines.storage.metadata.permissions import expect_store_writable
from commitlake.pipelines.storage.metadata.topic_warnings import commit_topics
from commitlake.pipelines.storage.rocketmq.names import (
    NAME_CHARS,
    SEND_FORBIDDEN,
    SYSTEM_PREFIX,
    group_name_violation,
    topic_name_violation,
)
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.log_offsets import LogOffsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, SUMMED, OperationResult
from commitlake.pipelines.storage.store.role import expect_master, expect_not_mirror
from commitlake.pipelines.times import system_time_ms

DEFAULT_MAX_MESSAGES = 10_000_000
# The limits of one append. They bound the driver's memory, the executors' disk, and the work that a kill wastes.
APPEND_MESSAGES, APPEND_BYTES = 1_000_000, 1024**3
RETRY_PAUSE_SECONDS = 1.0
# The most restarted or retired queues that a run names.
WARNINGS_LISTED = 20


@dataclass(frozen=True)
class ArchiveResult(OperationResult):
    """The outcome of an archive run.

    Attributes:
        archived: Messages appended to the store.
        lost: Messages that the cluster deleted before they were archived.
        lag: Messages that still await archiving. For a queue that failed, the last known number.
        failed_queues: Upstream queues that could not be archived to their end.
        write_only_topics: Dead-letter topics that `all_topics` left out because they are not readable, if any.
    """

    archived: int = field(metadata=SUMMED)
    lost: int = field(metadata=SUMMED)
    lag: int
    failed_queues: int
    write_only_topics: int | None = field(default=None, metadata=OMIT_IF_NONE)


def archive(
    context: JobContext,
    namesrv: str | Sequence[str] | Endpoint,
    topic: str | Sequence[str] = (),
    *,
    all_topics: bool = False,
    from_: int | str | datetime = FIRST,
    group: str | None = None,
    max_messages: int = DEFAULT_MAX_MESSAGES,
    recover: bool = False,
) -> ArchiveResult:
    """Append the new messages of a running RocketMQ cluster's topics to the store.

    Each message is appended exactly once, despite interruptions and concurrent runs. A topic's queues are merged by upstream
    store time, and a run ends when it has the messages that existed at its start. Keys are read from ROCKETMQ_ACCESS_KEY,
    ROCKETMQ_SECRET_KEY and ROCKETMQ_SECURITY_TOKEN.

    Args:
        namesrv: HOST:PORT of the name servers or of a remoting proxy, or an `Endpoint` for TLS and namespaces.
        topic: One or more topics or patterns such as `cdc*`, as a list or separated by commas. A leading `!` excludes.
        all_topics: Archive every topic, including dead-letter topics but not system and retry topics.
        from_: Where to start a topic that was never archived: "first", "last" or a store time. "resume" is like
            "first", but `recover` restarts each queue after the store time of its last archived message.
        group: Pull as this consumer group, and commit its offsets on the brokers after each append.
        max_messages: Archive at most this many messages. The next run continues after them.
        recover: Restart recreated or truncated queues at `from_`, forget brokers that are gone, and count corrupt
            messages as lost.

    Raises:
        BadInput: If an option is invalid, a topic does not exist, or the store cannot take the messages.
        PartialFailureError: If some queues failed. The others were archived, and its `result` has the counts.
        StoreError: If no name server answers.
    """
    topics = parse_topics(topic)
    if bool(topics) == all_topics:
        raise conflict("Expected either --topic or --all-topics.")
    expect_valid_names(topics, group)
    expect_number("--max-messages", max_messages, 1)
    access = resolve_access(namesrv)
    start = (
        from_
        if isinstance(from_, str) and from_ in (FIRST, LAST, RESUME)
        else resolve_time(context, "--from", from_)
    )
    request = ArchiveRequest(access, topics, FIRST if start is None else start, group, recover)
    return run_archive(context, request, max_messages)


def run_archive(
    context: JobContext, request: ArchiveRequest, max_messages: int = DEFAULT_MAX_MESSAGES
) -> ArchiveResult:
    """Archive with options that are known to be valid. `archive` documents the errors."""
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    expect_not_mirror(snapshot)
    expect_store_writable(context.store.settings)
    return _ArchiveRun(context, request, max_messages).run()


def parse_topics(topic: str | Sequence[str]) -> list[str]:
    """Return the distinct names in a list, or in text that separates them with commas."""
    return list(dict.fromkeys(parse_names(topic if isinstance(topic, str) else ",".join(topic))))


def expect_valid_names(topics: Sequence[str], group: str | None) -> None:
    """Raise BadInput unless the topics can be archived, and the group can pull them."""
    for topic in topics:
        if is_pattern(topic):
            if not re.fullmatch(f"!?[*{NAME_CHARS}]+", topic):
                raise BadInput(
                    f"--topic has {topic!r}; expected a name, a pattern such as 'cdc*', or an exclusion such as '!test*'.",
                    code="INVALID_TOPIC",
                )
            continue
        if violation := topic_name_violation(topic):
            raise BadInput(as_sentence(violation), code="INVALID_TOPIC")
        if topic in SEND_FORBIDDEN or topic.startswith(SYSTEM_PREFIX):
            raise BadInput(
                f"Topic {topic!r} is internal to the broker. Archive the topics that its messages are delivered to.",
                code="INVALID_TOPIC",
            )
    if group is not None and (violation := group_name_violation(group)):
        raise BadInput(as_sentence(violation), code="INVALID_OPTION")


@lru_cache(maxsize=16)
def _reported_topics(_run_id: str) -> set[str]:
    """Return the write-only topics that a run has warned of, so that the rounds of `--every` name each once."""
    return set()


@lru_cache(maxsize=16)
def _disordered_topics(_run_id: str) -> set[str]:
    """Return the topics whose targets a run has checked for `_warn_of_disorder`, which opens them."""
    return set()


class _ArchiveRun:
    """Repeats rounds of survey, pull and append until every queue has reached its target or failed."""

    def __init__(self, context: JobContext, request: ArchiveRequest, max_messages: int) -> None:
        self._context, self._request, self._max_messages = context, request, max_messages
        self._archived = 0
        self._lost: Counter[str] = Counter()
        self._positions: Positions = {}
        self._append_messages = APPEND_MESSAGES
        self._appended_topics: set[str] = set()
        # The log offset up to which `erasures` lists the rows that arrived erased, once the run has checked.
        self._listed_to: int | None = None
        # The offset at which the run ends for each queue that answered the first survey.
        self._targets: dict[RemoteQueue, int] = {}
        self._failures: dict[RemoteQueue, RemotingError] = {}
        self._write_only: set[str] = set()
        # The topics of which the store records an outage.
        self._outages: set[str] = set()
        # When a queue that stopped answering during the run is given up, on the monotonic clock.
        self._deadlines: dict[RemoteQueue, float] = {}
        self._schedule = checkpoint_schedule(context.run_id)
        self._is_checkpoint_due = self._schedule.take_turn()
        self._completion = Completion()
        # The clock, the positions and the log before the first survey. A fixed clock cannot vouch for the future.
        self._began_ms = min(context.now_ms, system_time_ms())
        self._at_start: tuple[Positions, LogOffsets] | None = None

    def run(self) -> ArchiveResult:
        while True:
            before = self._archived
            self._round()
            unfinished = [
                queue for queue in self._targets if self._backlog(queue) and not self._is_given_up(queue)
            ]
            if not unfinished or self._archived >= self._max_messages:
                break
            if self._archived == before and self._failures:
                time.sleep(RETRY_PAUSE_SECONDS)
        self._catch_up_checkpoint()
        self._record_outages()
        self._record_completion()
        known = self._targets.keys() | self._failures.keys()
        lag = sum(self._positions[queue].lag for queue in known if queue in self._positions)
        result = ArchiveResult(
            self._archived, self._lost.total(), lag, len(self._failures), len(self._write_only) or None
        )
        self._warn_of_write_only()
        self._warn_of_disorder()
        remedy = recovery_command(self._context.store.uri, self._request, self._failures)
        raise_if_partial(
            f"{plural(len(self._failures), 'queue')} could not be archived", self._failures, result, remedy
        )
        return result

    def _round(self) -> None:
        self._positions = read_archive_positions(snapshot := self._context.store.snapshot())
        self._outages = Outages.read(snapshot, {topic for topic, _, _ in self._positions}).current
        self._at_start = self._at_start or (self._positions, read_unverified_log_offsets(snapshot))
        given_up = {queue: failure for queue, failure in self._failures.items() if self._is_given_up(queue)}
        survey = survey_cluster(self._request, self._positions, given_up)
        if self._request.isolates_topics:
            self._fail_unwritable_topics(survey)
        self._failures, self._write_only = survey.failures | given_up, survey.write_only
        self._completion.note(survey)
        states = {queue: state for queue, state in survey.states.items() if state.address}
        shares, ranges = self._plan_ranges(states)
        if states:
            commit_topics(self._context, partial(plan_topics, queues=list(states)))
        self._record(survey, is_appending=bool(ranges))
        self._record_outages()
        if ranges:
            self._append(ranges, shares, {queue: state.position for queue, state in states.items()})
        self._commit_group_offsets({queue: state.address for queue, state in states.items()})
        deadline = time.monotonic() + errors.PATIENCE_SECONDS
        self._deadlines = {queue: self._deadlines.get(queue, deadline) for queue in self._failures}

    def _record_outages(self) -> None:
        """Let other jobs tell a failed queue from an idle one, before the topic's other queues get ahead of it."""
        failed = {queue.topic for queue in self._failures} & {topic for topic, _, _ in self._positions}
        behind = {queue.topic for queue in self._targets if self._backlog(queue)}
        recovered = {topic for topic in self._outages - failed - behind if self._request.wants(topic)}
        if changes := dict.fromkeys(failed - self._outages, True) | dict.fromkeys(recovered, False):
            # Not through the context, for which this would make an idle run one that has written.
            commit(self._context.store, lambda snapshot: Plan(outage_writes(snapshot, changes)))
            self._outages ^= changes.keys()

    def _record_completion(self) -> None:
        """Mark the topics of which the log now has every message that existed when the run began, and those of `sync`."""
        failed = {queue.topic for queue in self._failures}
        complete = self._completion.topics(self._request, self._positions, failed)
        synced = topics_that_need_tables(self._request, self._positions, failed)
        if keys := [*((topic,) for topic in complete), *((topic, SYNCED) for topic in synced)]:
            assert self._at_start is not None
            positions, start = self._at_start
            is_idle = positions == self._positions
            log = start if is_idle else read_unverified_log_offsets(self._context.store.snapshot())
            mark = TimeMark(self._began_ms, log.next_offset, log.append_seq, start.next_offset)
            record_marks(self._context, ARCHIVED, dict.fromkeys(keys, mark))

    def _catch_up_checkpoint(self) -> None:
        """Write a deferred checkpoint when it is due, even if no more messages arrive."""
        if not self._is_checkpoint_due:
            self._schedule.is_behind |= self._archived > 0
            return
        if self._schedule.is_behind and not self._archived:
            self._context.commit(plan_checkpoint)
        self._schedule.is_behind = False

    def _fail_unwritable_topics(self, survey: Survey) -> None:
        topics = {queue.topic for queue, state in survey.states.items() if state.address}
        unwritable = unwritable_topics(self._context.store.snapshot(), topics)
        for queue in [queue for queue in survey.states if queue.topic in unwritable]:
            survey.failures[queue] = RemotingError(
                str(unwritable[queue.topic]), code=unwritable[queue.topic].code
            )
            del survey.states[queue]

    def _plan_ranges(
        self, states: Mapping[RemoteQueue, QueueState]
    ) -> tuple[dict[str, int], list[PullRange]]:
        """Update the targets. Return the most messages to append per topic, and the ranges to pull for them."""
        surveyed = [
            PullRange(queue, state.address, state.position.next_offset, state.position.end_offset)
            for queue, state in states.items()
        ]
        with Client(self._request.access, self._request.group) as client:
            probe = QueueProbe(client)
            if self._targets:
                # After a restart of a queue, its target may be out of reach. A new queue waits for the next run.
                surveyed = [
                    each._replace(end=min(each.end, self._targets.get(each.queue, each.start)))
                    for each in surveyed
                ]
            else:
                surveyed = [
                    each for own in by_topic(surveyed).values() for each in with_common_end(own, probe)
                ]
            self._targets |= {each.queue: each.end for each in surveyed}
            for queue in self._targets.keys() - states.keys() - self._failures.keys():
                del self._targets[queue]  # retired
            # While a queue is retried, the others must not get ahead of it.
            held = {
                queue.topic
                for queue in self._failures
                if not self._is_given_up(queue) and self._backlog(queue)
            }
            backlogs = by_topic(
                each for each in surveyed if each.start < each.end and each.queue.topic not in held
            )
            shares = fair_shares(
                {topic: sum(each.end - each.start for each in own) for topic, own in backlogs.items()},
                min(self._append_messages, self._max_messages - self._archived),
            )
            return shares, [
                each
                for topic, share in shares.items()
                for each in oldest_ranges(backlogs[topic], share, probe.key_at)
            ]

    def _record(self, survey: Survey, is_appending: bool) -> None:
        """Commit the positions that the survey changed. An append records new end offsets anyway."""
        changed = {queue: state for queue, state in survey.states.items() if state.position != state.seen}
        if not changed or (is_appending and not any(state.has_jumped for state in changed.values())):
            return
        result = self._context.commit(
            partial(plan_positions, states=changed, now_ms=self._context.now_ms)
        ).result
        self._positions, applied = result["positions"], result["applied"]
        self._count_lost({queue: state.lost for queue, state in applied.items()})
        warnings = [state.warning for _, state in sorted(applied.items()) if state.warning]
        for warning in warnings[:WARNINGS_LISTED]:
            self._context.warn(warning)
        if len(warnings) > WARNINGS_LISTED:
            self._context.warn(f"{len(warnings) - WARNINGS_LISTED:,} more queues were restarted or retired")

    def _append(self, ranges: Sequence[PullRange], shares: Mapping[str, int], seen: Positions) -> None:
        context, request, settings = self._context, self._request, self._context.store.settings
        rules = PullRules(
            request.access,
            request.group,
            request.recover,
            settings.segment_bytes,
            settings.store_host.startswith("["),
            APPEND_BYTES / sum(each.end - each.start for each in ranges),
        )
        self._listed_to = record_archived(context, self._listed_to)
        with staged_ranges(context.spark, ranges, rules) as staged:
            pulled = groupby(sorted(staged.ranges, key=attrgetter("queue")), attrgetter("queue.topic"))
            merged = [merge_topic(list(own), self._targets, shares[topic]) for topic, own in pulled]
            targets = None if self._is_checkpoint_due else self._targets
            result = context.commit(
                lambda at: plan_append(at, staged, merged, seen, context.now_ms, targets)
            ).result
        self._positions = result["positions"]
        self._failures |= {
            each.queue: each.failure for topic in merged for each in topic.ranges if each.failure is not None
        }
        self._count_lost({each.queue: each.lost for each in result["applied"]})
        if appended := sum(len(each.messages) for each in result["applied"]):
            self._archived += appended
            self._appended_topics |= {each.queue.topic for each in result["applied"] if each.chunks}
            # Ranges that the byte limit ends do not end at a common time, so the next ones should stay below it.
            size_bytes = sum(int(each.messages["size_bytes"].sum()) for each in result["applied"])
            self._append_messages = max(1, min(APPEND_MESSAGES, APPEND_BYTES * appended // (2 * size_bytes)))
            self._listed_to = record_archived(context, self._listed_to)
            context.info(f"archived {plural(self._archived, 'message')}")

    def _count_lost(self, by_queue: Mapping[RemoteQueue, int]) -> None:
        lost: Counter[str] = Counter()
        for queue, messages in by_queue.items():
            lost[queue.topic] += messages
        for topic, messages in sorted((+lost).items()):
            self._context.warn(
                f"lost {plural(messages, 'message')} of {topic}, which expired or became unreadable upstream before "
                "they were archived. Archive more often, or raise the brokers' fileReservedTime"
            )
        self._lost += lost

    def _warn_of_write_only(self) -> None:
        reported = _reported_topics(self._context.run_id)
        if topics := sorted(self._write_only - reported):
            self._context.warn(
                f"left out {plural(len(topics), 'write-only dead-letter topic')}: {', '.join(topics[:WARNINGS_LISTED])}. "
                "Each is archived from its oldest message once it is readable, as after "
                f"`{make_readable_command(self._request.access, topics[0])}`"
            )
        reported.update(topics)

    def _warn_of_disorder(self) -> None:
        checked = _disordered_topics(self._context.run_id)
        if topics := (self._appended_topics & {queue.topic for queue in self._failures}) - checked:
            checked |= topics
            for uri, topic in order_dependent_targets(self._context.store.snapshot(), topics):
                self._context.warn(
                    f"archived {topic} without the failed queues, whose messages will follow newer ones in the log. "
                    f"The upsert target {uri} needs --order-by to apply them in the right order"
                )

    def _commit_group_offsets(self, addresses: Mapping[RemoteQueue, str]) -> None:
        """Show the archive's progress to the cluster's consoles. The offsets are never read back."""
        if self._request.group is None:
            return
        down = {
            queue.broker_name for queue, each in self._failures.items() if each.code == "ROCKETMQ_UNREACHABLE"
        }
        with Client(self._request.access, self._request.group) as client:
            for queue, address in addresses.items():
                try:
                    if queue.broker_name not in down:
                        client.commit_offset(queue, address, self._positions[queue].next_offset)
                except RemotingError as failure:
                    self._failures.setdefault(queue, failure)
                    down.add(queue.broker_name)

    def _backlog(self, queue: RemoteQueue) -> int:
        return max(self._targets[queue] - self._positions[queue].next_offset, 0)

    def _is_given_up(self, queue: RemoteQueue) -> bool:
        """A queue is retried for a while if its broker stopped answering during the run, as in a restart."""
        failure = self._failures.get(queue)
        if failure is None:
            return False
        return (
            not failure.is_transient
            or queue not in self._targets
            or time.monotonic() >= self._deadlines.get(queue, math.inf)
        )
