"""A consumer of one group, which polls its queues. `consume` is a single poll."""

import os
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import cached_property

from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.delivery import Delivery
from commitlake.pipelines.messaging.consume.fetching.tail import LogTail
from commitlake.pipelines.messaging.consume.flow import Flow
from commitlake.pipelines.messaging.consume.offsets.absent_clients import AbsentClients
from commitlake.pipelines.messaging.consume.offsets.awaited import record_start
from commitlake.pipelines.messaging.consume.offsets.committed import read_in_flight, read_retry_positions
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues, holds_in
from commitlake.pipelines.messaging.consume.offsets.shared import SharedCommits
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import (
    ClientOptions,
    From,
    RunLimits,
    StartOptions,
    SubscriptionOptions,
)
from commitlake.pipelines.messaging.consume.push.push_delivery import PushDelivery
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.queues.assignment import assign_queues, retry_topics_of
from commitlake.pipelines.messaging.consume.queues.held import HeldQueues
from commitlake.pipelines.messaging.consume.queues.instances import GroupInstances
from commitlake.pipelines.messaging.consume.queues.rebalancing import Rebalancer
from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.messaging.consume.retries.survey import RetryRouting, needs_survey, survey_retries
from commitlake.pipelines.messaging.consume.run import ConsumerRun, PollLimits, Tally
from commitlake.pipelines.messaging.consume.source import ConsumerStores, consumer_stores
from commitlake.pipelines.messaging.consume.subscriptions.joining import (
    JOINING,
    GroupMembership,
    first_membership,
)
from commitlake.pipelines.messaging.consume.subscriptions.own_filter import OwnFilter
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, read_subscriptions
from commitlake.pipelines.messaging.produce.put_traces import expect_trace_topic
from commitlake.pipelines.reading.query.holds import read_hold_end_ms
from commitlake.pipelines.reading.query.queues import awaiting_dispatch, can_read_ahead, expect_topic
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig, read_groups
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import format_time

# How long a consumer that has failed waits for its running calls, so that it can release its queues.
_PAUSE_WAIT_SECONDS = 5.0
# The polls of a consumer that hands its queues over as it stops.
_HANDOVER_POLL = PollLimits(interval_seconds=2.0, has_next=lambda: True)


class Consumer:
    """Delivers a group's messages to a listener. Its locks last from a poll until `close`.

    Args:
        choose_delivery: Called once, when `delivery` is first needed.
        is_long_running: The consumer polls many times. It then locks all its queues once, and commits their offsets at
            most every `pacing.COMMIT_SECONDS`. Only such a consumer rebalances.
        tail: The end of the log. With it, the consumer also reads the messages that await dispatch.
        commits: Lets a long-running consumer commit its offsets together with the job's other consumers.
        cycle_hash: See `GroupInstance`.

    Attributes:
        has_joined: Whether a poll has stored the group and its subscription, which it cannot do on a slave.
        has_subscribed: Whether `subscribe` has stored them, which leaves an existing filter unchanged.
        warns_of_stored_filter: Warn if a stored filter applies that the arguments do not name.

    Raises:
        BadInput: If the arguments contradict each other.
    """

    def __init__(
        self,
        context: JobContext,
        arguments: ConsumerArguments,
        choose_delivery: Callable[[Tally], Delivery],
        is_long_running: bool = False,
        tail: LogTail | None = None,
        cycle_hash: str = "",
        commits: SharedCommits | None = None,
    ) -> None:
        self._context = context
        self.arguments = arguments
        self._choose_delivery = choose_delivery
        self._is_long_running = is_long_running
        self._tail = tail
        self.client = arguments.client_options()
        self.subscription = SubscriptionOptions(arguments.topic, arguments.filter_type, arguments.filter)
        self._limits = RunLimits(arguments.max_messages, arguments.max_bytes, arguments.max_seconds)
        arguments.expect_no_conflict()
        if not is_long_running:
            self.client = replace(self.client, rebalances=False)
        client, group = self.client, arguments.group
        self._locks = HeldQueues(context, group, reports_left=not client.rebalances)
        self.instances = GroupInstances(context, self._locks, client, is_long_running, cycle_hash)
        self._rebalancer = Rebalancer(context, group, self.instances) if client.rebalances else None
        has_fixed_share = bool(client.clients and client.client_id) and not client.is_broadcasting
        self._absent = AbsentClients(context, client) if is_long_running and has_fixed_share else None
        self._filter = OwnFilter(context, group, self.subscription, arguments.omission_removes_filter)
        self._is_stopping = False
        self._trackers: list[OffsetTracker] = []
        self._commits = (commits or SharedCommits()) if is_long_running else None
        if self._commits is not None:
            self._commits.add(lambda: self._trackers)
        self._assigned: Sequence[ClientQueues] = ()
        # The store that the job was given, and those that the last poll chose from its replicas.
        self._opened: StoreTables
        self._stores: ConsumerStores | None = None
        self.has_joined = self.has_subscribed = self.warns_of_stored_filter = False
        self.tally = Tally(context, arguments.group)
        self._waiting = 0, 0
        self._flow = Flow()
        self._is_paused = False

    @cached_property
    def delivery(self) -> Delivery:
        return self._choose_delivery(self.tally)

    @property
    def push(self) -> PushDelivery | None:
        """The delivery if it has its own processes, whose calls continue between polls."""
        return self.delivery if isinstance(self.delivery, PushDelivery) else None

    @property
    def has_due_commit(self) -> bool:
        """Whether the next poll commits offsets that an earlier one has deferred."""
        return any(tracker.has_due_commit for tracker in self._trackers)

    def start_options(self, group: SubscriptionGroupConfig) -> StartOptions:
        """Validate where a queue without an offset starts."""
        return StartOptions.for_group(
            group, self.arguments.from_, self._timestamp_ms, self.arguments.read_from
        )

    def expect_filter_named(self, snapshot: Snapshot) -> None:
        """See `OwnFilter.expect_named`."""
        self._filter.expect_named(snapshot)

    def subscribe(self, precedes_topic: bool = False) -> None:
        """Store the subscription and start position of a group that cannot read yet, so that it has a backlog.

        Args:
            precedes_topic: The consumer has waited for its topic to be created.
        """
        self._choose_replica()
        context, snapshot = self._context, self._context.store.snapshot()
        membership = first_membership(snapshot, self.arguments.group, self.subscription, context.now_ms)
        start = self.start_options(membership.group)
        if membership.new_subscription is not None and not precedes_topic:
            expect_topic(snapshot, membership.new_subscription.topic)
        membership.commit(context)
        for each in membership.subscriptions:
            record_start(context, each, start, self.client.offsets_id, self._offsets_file, precedes_topic)
        self.has_subscribed = not is_slave(snapshot)

    def needs_poll_for_others(self, snapshot: Snapshot) -> bool:
        """Return whether the group's other instances or clients call for a poll, even if no queue has grown."""
        if self._is_paused:  # its polls do not look at the others, so a change among them would stay due
            return False
        if self.instances.is_waiting:
            return self.instances.have_changed(snapshot)
        if self._rebalancer is not None:
            return self._rebalancer.needs_poll(snapshot)
        if self._locks.left and self.instances.have_changed(snapshot):
            return True
        return self._absent is not None and self.has_joined and self._absent.is_due

    def poll(self, limits: PollLimits) -> ConsumeResult:
        """Deliver the messages that are readable now. If that fails, the consumer releases its queues."""
        try:
            self._read(limits)
            result = self.tally.take_result(*self._waiting)
            return replace(result, held_until_ms=self._flow.held_until_ms, paused=self._is_paused or None)
        except BaseException as failure:
            if self._context.is_interruption(failure):
                self.abandon()  # tasks may still be calling the listener
            else:
                self.pause()
            raise

    def close(self) -> ConsumeResult:
        """Finish the calls, commit the offsets, release the locks and end the processes. Return the unreported counts."""
        try:
            self._is_stopping = True
            if self.push is not None:
                self.push.finish(self)
            self._flow.await_last_gap(self.arguments.batch_size)
        except BaseException as failure:
            if not self._context.is_interruption(failure):
                self.pause(is_last=True)
            self.abandon()
            raise
        try:
            self._release(self._locks.unlock)
        finally:
            self.abandon()
        self.tally.log.flush(is_last=True)
        return self.tally.take_result(*self._waiting)

    def abandon(self) -> None:
        """End the processes and let the locks expire, without writing anything."""
        if self.push is not None:
            self.push.close()
        self._locks.stop_renewing()

    def pause(self, is_last: bool = False) -> None:
        """After a failure or in a pause, commit what has succeeded and release the queues, unless a call still runs."""
        try:
            if self.push is None or self.push.halt(_PAUSE_WAIT_SECONDS):
                is_pause = self._is_long_running and not is_last
                self._release(self.instances.pause if is_pause else self._locks.unlock)
        except Exception:  # the poll's failure is the one to report
            self._context.warn(
                f"Group {self.arguments.group} could not commit its latest offsets, so some messages are delivered again."
            )
        self.tally.log.flush(is_last=not self._is_long_running)
        if self._is_long_running and self._stores is not None:
            self._context.store = self._opened  # its master may be gone

    def poll_for_handover(self) -> bool:
        """See `Handover`. A stopping consumer has no share, so a poll drains all its queues."""
        if self._rebalancer is None or not self._locks.held or self.instances.is_waiting:
            return False
        self._read(_HANDOVER_POLL)
        return not self._is_paused

    def release_others(self, busy: Collection[Queue]) -> None:
        """See `Handover`."""
        for tracker in self._trackers:
            tracker.commit_deferred()
        kept = self._locks.held & {*busy, *self.instances.entries}
        if kept and kept != self._locks.held and all(map(self._locks.holds, kept)):
            self._locks.lock(kept)

    def _release(self, unlock: Callable[[], None]) -> None:
        """Commit the offsets, and then release the locks with `unlock`. A later poll takes them again."""
        trackers, self._trackers = self._trackers, []
        with ExitStack() as afterwards:
            afterwards.callback(unlock)
            for tracker in trackers:
                afterwards.callback(tracker.commit_deferred)
            self.delivery.release()

    @cached_property
    def _timestamp_ms(self) -> int | None:
        return resolve_time(self._context, "--timestamp", self.arguments.timestamp)

    @property
    def _offsets_file(self) -> str | None:
        file = self.arguments.offsets_file
        return None if file is None else os.fspath(file)

    def _read(self, limits: PollLimits) -> None:
        context, arguments, client = self._context, self.arguments, self.client
        source, delivery = self._choose_replica(), self.delivery
        if self._rebalancer is not None:
            limits = replace(limits, must_end=self._rebalancer.ending_for_handovers(limits.must_end))
        if self.push is not None:
            self.push.settle(limits.next_in_seconds)
        snapshot = context.store.snapshot()
        if self._pauses(snapshot):
            if not (self.has_joined or self.has_subscribed):
                self.subscribe()
            return
        if arguments.trace:
            expect_trace_topic(snapshot)
        membership = self._filter.membership(snapshot, client.is_broadcasting, self.has_joined)
        start, calls = self.start_options(membership.group), arguments.call_options(membership.group)
        hook = delivery.prepare(calls)
        # Locks also keep a second instance of a long-running consumer waiting.
        locks = self._locks if self._is_long_running or client.needs_locks(calls.orderly) else None
        sends_back = not client.is_broadcasting
        run = ConsumerRun(
            context,
            membership.group,
            calls,
            hook,
            self.tally,
            self._limits,
            sends_back,
            arguments.trace,
            locks,
            self._filter.tags,
            limits,
            self._tail,
            self._flow,
        )
        selections = list(self._selections(snapshot, membership, start))
        assigned = [
            ClientQueues(
                selection, queues, start, source, calls.orderly, client.offsets_id, self._tail is not None
            )
            for selection, queues in self._assign(snapshot, membership, selections)
        ]
        if self.push is not None and assigned != self._assigned:
            self.push.settle()  # no failure may wait, because a new filter or queue replaces the trackers
        self._assigned = assigned
        trackers = [*map(self._tracker_of, assigned)]
        # Locating raises if a start position is invalid, so it precedes the first write.
        snapshot = context.store.snapshot()
        unread = _unread(snapshot, trackers)
        if self._gives_way(snapshot) or not self._join(snapshot, membership, trackers):
            self._waiting = len(unread), 0
            return
        trackers, unread, undispatched = self._prepare(snapshot, membership, trackers, unread)
        left = 0 if locks is None else self._lock(trackers, unread)
        if self._absent is not None and self._absent.is_due:
            self._absent.check(context.store.snapshot(), selections, self.instances.others)
        run.follows_filter = self.has_joined
        self._note_holds()
        if calls.max_rate is not None:
            self._flow.rate = calls.max_rate * self._share_of_rate(run, snapshot, selections)
        trackers = _held_ones_last(trackers, self._flow.held_last)
        delivery.read(run, trackers, membership.class_filters)
        if self.has_joined:
            self._filter.record_confirmed()
        # A poll that ends early must not always serve the same topic.
        self._trackers = [*trackers[1:], *trackers[:1]]
        self._waiting = left, undispatched

    def _pauses(self, snapshot: Snapshot) -> bool:
        """Release the queues and return True if an operator has disabled the group's consumption."""
        group, was_paused = self.arguments.group, self._is_paused
        config = read_groups(snapshot).get(group)
        self._is_paused = config is not None and not config.consume_enable
        if self._is_paused and not was_paused:
            self._context.warn(
                f"Group {group} is paused. To resume it, run `commitlake topics update-group {shlex.quote(group)} "
                f"--consume-enable --store {shlex.quote(self._context.store.uri)}`."
            )
        if self._is_paused:
            self._waiting = 0, 0
            self.pause()
        return self._is_paused

    def _note_holds(self) -> None:
        context, group = self._context, self.arguments.group
        snapshot = context.store.snapshot()
        holds = holds_in(read_in_flight(snapshot, group))
        until_ms = read_hold_end_ms(snapshot, group, context.now_ms) if holds else None
        if until_ms is not None and until_ms != self._flow.held_until_ms:
            context.info(
                f"Group {group} is held until {format_time(until_ms)}, because its listener has raised RetryLater."
            )
        self._flow.note_holds(
            {queue: max(wait.due_ms for wait in waits) for queue, waits in holds.items()}, until_ms
        )

    def _share_of_rate(self, run: ConsumerRun, snapshot: Snapshot, selections: Sequence[Selection]) -> float:
        """Return the consumer's part of the group's queues. No other consumer has the same, so the parts add up to 1."""
        group, topics = self.arguments.group, {each.subscription.topic for each in selections}
        if others := sorted(
            {each.topic for each in read_subscriptions(snapshot) if each.group == group} - topics
        ):
            self._context.warn_once(
                f"The rate limit of this run does not count the messages of {', '.join(others)}, to which group {group} "
                "also subscribes. To limit all topics together, name no topic."
            )
        if self.client.is_broadcasting:
            return 1 / len(self.client.clients)
        total = sum(
            len(queues) for each in selections for queues in assign_queues(snapshot, ClientOptions(), each)
        )
        own = sum(run.owns(each.lock_name(queue)) for each in self._assigned for queue in each.queues)
        return max(own, 1) / max(total, own, 1)

    def _assign(
        self, snapshot: Snapshot, membership: GroupMembership, selections: Sequence[Selection]
    ) -> list[tuple[Selection, list[Queue]]]:
        """Look for the group's other instances, and choose the queues of this poll."""
        needs_entries = (self._is_long_running or membership.changes_filter) and not self._is_stopping
        topics = [each.topic for each in membership.subscriptions]
        self.instances.look(snapshot, topics, self._filter.wanted, needs_entries)
        if self._rebalancer is not None:
            return self._rebalancer.assign(snapshot, selections, self._drain_others)
        return [
            (each, queues) for each in selections for queues in assign_queues(snapshot, self.client, each)
        ]

    def _drain_others(self, kept: Collection[Queue]) -> Collection[Queue]:
        return () if self.push is None else self.push.drain_others(kept, self._locks.held)

    def _gives_way(self, snapshot: Snapshot) -> bool:
        """Stop reading if another instance needs messages that the stored filter skips. The buffered calls end first."""
        if not (self.has_joined and (requests := self.instances.requests(snapshot))):
            return False
        if self.push is not None and self.push.is_busy:
            for tracker in self._trackers:
                tracker.flush()
            return True

        def unlock() -> None:
            self.has_joined = not self.instances.give_way(requests)

        self._release(unlock)
        self.delivery.forget()
        return True

    def _join(
        self, snapshot: Snapshot, membership: GroupMembership, trackers: Sequence[OffsetTracker]
    ) -> bool:
        """Store the group and its filter if necessary. Return False if instances with another filter must stop first."""
        is_new, queues = not self.has_joined, _lock_names(trackers) if self._is_long_running else ()
        with JOINING if is_new else nullcontext():
            # One commit leases both the entries and the queues.
            if not self.instances.enter(snapshot, queues, is_new):
                self.has_joined = False  # it applies its filter again, which those instances have replaced
                self._release(lambda: self.instances.wait(snapshot))
                self.delivery.forget()
                return False
            if is_new:
                self._filter.commit(membership)
                self.has_joined = not is_slave(snapshot)
        if self.warns_of_stored_filter:
            self._filter.warn_if_replaced(snapshot, membership)
        return True

    def _prepare(
        self,
        snapshot: Snapshot,
        membership: GroupMembership,
        trackers: list[OffsetTracker],
        unread: set[Queue],
    ) -> tuple[list[OffsetTracker], set[Queue], int]:
        """Survey new retries. Return the trackers, the lock names of their unread queues, and the undispatched messages."""
        context, group = self._context, self.arguments.group
        assigned = [each.client for each in trackers]
        topics = {topic for each in assigned for topic, _ in each.queues}
        undispatched = (
            0 if self._tail is not None and can_read_ahead(snapshot) else awaiting_dispatch(snapshot, topics)
        )
        if assigned and not self.client.is_broadcasting:
            if is_surveyed := needs_survey(snapshot, group):
                survey_retries(
                    context,
                    group,
                    [each.topic for each in membership.subscriptions],
                    assigned[0].start,
                    self._tail,
                )
                snapshot = context.store.snapshot()
            adopted = [self._tracker_of(queues) for queues in _adopted_retries(snapshot, group, assigned)]
            trackers += adopted
            if is_surveyed or adopted:
                unread = _unread(context.store.snapshot(), trackers)
        kept = [tracker for tracker in self._trackers if tracker in trackers]
        for tracker in self._trackers:
            if tracker not in kept:
                tracker.commit_deferred()
        self._trackers = [*kept, *(tracker for tracker in trackers if tracker not in kept)]
        return self._trackers, unread, undispatched

    def _lock(self, trackers: Sequence[OffsetTracker], unread: set[Queue]) -> int:
        """Take the locks that a poll needs, and return the number of unread queues that other runs hold."""
        locks = self._locks
        # A run's part of the rate follows from its locks, so it takes those of its empty queues too.
        locks_all = self._is_long_running or (self.arguments.max_rate is not None and bool(unread))
        wanted = self.instances.entries | (_lock_names(trackers) if locks_all else unread)
        if not wanted:
            locks.unlock()
        elif unread or wanted != locks.held:
            locks.lock(wanted)  # `_prepare` has committed the offsets of any queue that this releases
        if self._rebalancer is not None:
            self._rebalancer.report(
                {
                    queue
                    for each in trackers
                    for queue in each.client.queues
                    if each.client.lock_name(queue) in locks.held
                }
            )
        return len(unread & locks.left.keys())

    def _tracker_of(self, queues: ClientQueues) -> OffsetTracker:
        """Return the last poll's tracker of the same queues, which has their deferred offsets, or else a new one."""
        return next(
            (tracker for tracker in self._trackers if tracker.client == queues), None
        ) or OffsetTracker(self._context, queues, self._offsets_file, self._commits)

    def _choose_replica(self) -> StoreTables:
        """Redirect the commits to the master, and return the store that serves the messages."""
        context, arguments = self._context, self.arguments
        if self._stores is None:
            self._opened = context.store
        before = self._stores
        stores = consumer_stores(self._opened, arguments.replica, arguments.group, arguments.topic)
        if before is not None and (stores.home.uri, stores.source.uri) == (
            before.home.uri,
            before.source.uri,
        ):
            stores = before
        else:
            if before is not None and stores.home.uri != before.home.uri:
                self._trackers = []  # after a failover, their deferred offsets may belong to other messages
                self.delivery.forget()
            if stores.source is not stores.home:
                context.info(f"Reading messages from the replica at {stores.source.uri}")
        self._stores = stores
        context.store = stores.home
        return stores.source

    def _selections(
        self, snapshot: Snapshot, membership: GroupMembership, start: StartOptions
    ) -> Iterator[Selection]:
        for subscription in membership.subscriptions:
            topic = subscription.topic
            if topic not in read_topics(snapshot):
                self._context.warn_once(
                    f"Skipping topic {topic}, which has no configuration: it was deleted, never created, or imported "
                    f"without topics.json. Run `commitlake topics create {shlex.quote(topic)}` to make its queues readable."
                )
            retry_topics = retry_topics_of(snapshot, subscription.group, topic)
            replays_all_retries = start.ignores_offsets and topic == retry_topics[0]
            reads_all = self.client.is_broadcasting or replays_all_retries
            yield Selection(subscription, retry_topics, None if reads_all else topic)


def _held_ones_last(trackers: Sequence[OffsetTracker], held_ms: Mapping[Queue, int]) -> list[OffsetTracker]:
    return sorted(
        trackers, key=lambda each: max((held_ms.get(queue, 0) for queue in each.client.queues), default=0)
    )


def _lock_names(trackers: Sequence[OffsetTracker]) -> set[Queue]:
    return {each.client.lock_name(queue) for each in trackers for queue in each.client.queues}


def _unread(snapshot: Snapshot, trackers: Sequence[OffsetTracker]) -> set[Queue]:
    """Return the lock names of the queues that have messages to read."""
    return {each.client.lock_name(queue) for each in trackers for queue in each.locate(snapshot).unread}


def _adopted_retries(
    snapshot: Snapshot, group: str, assigned: Sequence[ClientQueues]
) -> Iterator[ClientQueues]:
    """Assign the retries that a run reads although they name none of its topics. See `RetryRouting`."""
    own = {client.selection.origin for client in assigned}
    for queue, positions in sorted(read_retry_positions(snapshot, group).items()):
        for origin in sorted(positions.behind.keys() - own):
            routing = RetryRouting.of(snapshot, group)
            for client in assigned:
                if queue in client.queues and routing.is_read_by(origin, client.selection.subscription.topic):
                    selection = replace(client.selection, origin=origin)
                    yield replace(client, selection=selection, queues=[queue], start=StartOptions(From.first))
                    break
