"""A consumer of one group. `Consumer._run_steps` lists the steps of a poll, and `LongRunningConsumer` repeats them."""

import shlex
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace

from commitlake.pipelines.messaging.consume.fetching.tail import LogTail
from commitlake.pipelines.messaging.consume.flow import Flow
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.priorities import expect_no_priorities
from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.messaging.consume.retries.survey import (
    adopted_retries,
    needs_survey,
    survey_retries,
)
from commitlake.pipelines.messaging.consume.run import ConsumerRun, PollLimits, Tally
from commitlake.pipelines.messaging.consume.share import AssignedQueues, QueueShare
from commitlake.pipelines.messaging.consume.skipping.max_age import plan_max_age
from commitlake.pipelines.messaging.consume.skipping.recorded import RecordedSkips
from commitlake.pipelines.messaging.consume.source import ReplicaChoice
from commitlake.pipelines.messaging.consume.subscriptions.joining import JOINING, GroupMembership
from commitlake.pipelines.messaging.produce.put_traces import expect_trace_topic
from commitlake.pipelines.reading.query.holds import is_paused
from commitlake.pipelines.reading.query.key_positions import read_key_positions
from commitlake.pipelines.reading.query.queues import awaiting_dispatch, can_read_ahead
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables

# How long a consumer that has failed waits for its running calls, so that it can release its queues.
_PAUSE_WAIT_SECONDS = 5.0


class Consumer:
    """Delivers a group's messages to a listener. Its locks last from a poll until `close`.

    Args:
        tail: The end of the log. With it, the consumer also reads the messages that await dispatch.
    """

    # Whether to warn if a stored filter applies that the arguments do not name.
    _warns_of_stored_filter = False

    def __init__(self, share: QueueShare, tally: Tally, tail: LogTail | None = None) -> None:
        self._context = context = share.member.context
        self._member = share.member
        self._share = share
        self.delivery = share.delivery
        self.tally = tally
        self._tail = tail
        self._replicas = ReplicaChoice(context, share.member.arguments, on_failover=share.forget)
        self._flow = Flow()
        self._skips = RecordedSkips(share.member.group, share.member.client.offsets_id)
        self._clients: Sequence[ClientQueues] = ()
        self._waiting = 0, 0  # the result's `queues_left` and `awaiting_dispatch`
        self._is_paused = False
        # Whether the last poll has ended early for newer messages.
        self.has_yielded = False
        # The leases under which the group was found to have no positions of keys.
        self._without_keys: object = None

    def poll(self, limits: PollLimits) -> ConsumeResult:
        """Deliver the messages that are readable now. If that fails, the consumer releases its queues."""
        try:
            self._run_steps(limits)
            result = self.tally.take_result(*self._waiting)
            return replace(result, held_until_ms=self._flow.held_until_ms, paused=self._is_paused or None)
        except BaseException as failure:
            if self._context.is_interruption(failure):
                self.abandon()  # tasks may still be calling the listener
            else:
                self.pause()
            raise

    def _run_steps(self, limits: PollLimits) -> None:
        source, self.has_yielded = self._replicas.choose(), False
        self.delivery.settle(limits.next_in_seconds)  # the calls that have ended since the last poll
        snapshot = self._context.store.snapshot()
        if self._pause_if_disabled(snapshot):
            return
        membership, run = self._resolve(snapshot, limits)
        assigned = self._assign(snapshot, membership, run, source)
        if not self._join(membership, run, assigned):
            return
        undispatched = self._count_undispatched(assigned)
        assigned = self._add_retries(membership, assigned)
        queues_left = self._lock(run, assigned)
        trackers = self._control_flow(run, assigned)
        self._flow.last_poll_ms = self._context.now_ms if limits.is_last_poll else None
        self._read(run, membership, trackers)
        self._flow.last_poll_ms = None
        self._commit(run, trackers)
        self._waiting, self.has_yielded = (queues_left, undispatched), run.has_yielded
        if limits.is_last_poll:  # no later one would report a pause that has ended this one
            self._pause_if_disabled(self._context.store.snapshot())

    def _pause_if_disabled(self, snapshot: Snapshot) -> bool:
        """Release the queues and return True if an operator has disabled the group's consumption."""
        group, was_paused = self._member.group, self._is_paused
        self._is_paused = is_paused(snapshot, group)
        if not self._is_paused:
            return False
        if not was_paused:
            self._context.warn(
                f"Group {group} is paused. To resume it, run `commitlake topics update-group {shlex.quote(group)} "
                f"--consume-enable --store {shlex.quote(self._context.store.uri)}`."
            )
        self._waiting = 0, 0
        self.pause()
        if not self._member.is_stored:
            self.subscribe()
        return True

    def _resolve(self, snapshot: Snapshot, limits: PollLimits) -> tuple[GroupMembership, ConsumerRun]:
        """Combine the arguments with the group's stored configuration and subscriptions. Writes nothing."""
        member, arguments = self._member, self._member.arguments
        if arguments.trace:
            expect_trace_topic(snapshot)
        membership = member.membership(snapshot)
        start, calls = member.start_options(membership.group), arguments.call_options(membership.group)
        if calls.orderly:
            expect_no_priorities(snapshot, member.group, membership.topics)
        return membership, ConsumerRun(
            self._context,
            membership.group,
            start,
            calls,
            self.delivery.prepare(calls),
            self.tally,
            member.limits,
            sends_back=not member.client.is_broadcasting,
            trace=arguments.trace,
            locks=self._share.locks_for(calls.orderly),
            tags=member.tags,
            skips=self._skips,
            poll=self._share.limit_poll(limits),
            tail=self._tail,
            flow=self._flow,
        )

    def _assign(
        self, snapshot: Snapshot, membership: GroupMembership, run: ConsumerRun, source: StoreTables
    ) -> AssignedQueues:
        """Choose the queues of this poll, and find the unread ones. An invalid start position fails here."""
        selections = list(self._member.selections(snapshot, membership, run.start))
        offsets_id, reads_ahead = self._member.client.offsets_id, self._tail is not None
        clients = [
            ClientQueues(selection, queues, run.start, source, run.options.orderly, offsets_id, reads_ahead)
            for selection, queues in self._share.assign(snapshot, membership, selections)
        ]
        if clients != self._clients:
            self.delivery.settle()  # no failure may wait, because a new filter or queue replaces the trackers
        self._clients = clients
        trackers = [*map(self._share.tracker_of, clients)]
        return AssignedQueues.locate(self._context.store.snapshot(), selections, trackers)

    def _join(self, membership: GroupMembership, run: ConsumerRun, assigned: AssignedQueues) -> bool:
        """Store the group and filter, and lease a running instance's queues. Return False if another filter is in use."""
        with nullcontext() if self._member.has_joined else JOINING:
            if not self._share.enter(assigned):
                self._waiting = len(assigned.unread), 0
                return False
            had_joined = self._member.has_joined
            self._member.join(assigned.snapshot, membership)
            if self._member.has_joined and not had_joined:
                limit = (self._member.group, membership.topics, run.options.max_age_ms)
                self._context.commit(lambda snapshot: plan_max_age(snapshot, *limit))
        if self._warns_of_stored_filter:
            self._member.warn_if_replaced(assigned.snapshot, membership)
        return True

    def _count_undispatched(self, assigned: AssignedQueues) -> int:
        if self._tail is not None and can_read_ahead(assigned.snapshot):
            return 0
        topics = {topic for each in self._clients for topic, _ in each.queues}
        return awaiting_dispatch(assigned.snapshot, topics)

    def _add_retries(self, membership: GroupMembership, assigned: AssignedQueues) -> AssignedQueues:
        """Survey the new retries, and add those that this run reads although they name none of its topics."""
        context, group, snapshot = self._context, self._member.group, assigned.snapshot
        if not self._clients or self._member.client.is_broadcasting:
            return assigned
        if is_surveyed := needs_survey(snapshot, group):
            survey_retries(context, group, membership.topics, self._clients[0].start, self._tail)
            snapshot = context.store.snapshot()
        adopted = [*map(self._share.tracker_of, adopted_retries(snapshot, group, self._clients))]
        if not (is_surveyed or adopted):
            return assigned
        return AssignedQueues.locate(
            context.store.snapshot(), assigned.selections, [*assigned.trackers, *adopted]
        )

    def _lock(self, run: ConsumerRun, assigned: AssignedQueues) -> int:
        """Commit and unlock the queues that have left, and lock the others. Count the unread ones that other runs hold."""
        self._share.track(assigned.trackers)
        return 0 if run.locks is None else self._share.lock(assigned)

    def _control_flow(self, run: ConsumerRun, assigned: AssignedQueues) -> list[OffsetTracker]:
        """Apply the group's hold, and this consumer's part of its rate. Return the trackers in the order to read them."""
        self._flow.read_holds(self._context, self._member.group)
        if run.options.fair_by is not None:
            self._flow.read_key_holds(self._context.store.snapshot(), self._member.group)
        if self._member.arguments.has_rate:
            own = sum(run.owns(each.lock_name(queue)) for each in self._clients for queue in each.queues)
            part, options = self._share.part_of_rate(assigned, own), run.options
            self._flow.rate = options.max_rate and options.max_rate * part
            self._flow.key_pace.rate = options.max_rate_per_key and options.max_rate_per_key * part
        return self._share.in_reading_order(self._flow.held_last)

    def _read(self, run: ConsumerRun, membership: GroupMembership, trackers: Sequence[OffsetTracker]) -> None:
        """Fetch and filter the messages, and call the listener. A long read also commits as it goes."""
        run.follows_filter = self._member.has_joined
        store, locks = self._context.store, self._share.locks
        snapshot, share = store.snapshot(), (store.uri, locks.lease, locks.held)
        self._skips.follow(snapshot, share)
        if share != self._without_keys:  # only the holder of a queue can give it positions
            run.may_have_keys = bool(run.options.fair_by or read_key_positions(snapshot, self._member.group))
            self._without_keys = None if run.may_have_keys else share
        self.delivery.read(run, trackers, membership.class_filters)

    def _commit(self, run: ConsumerRun, trackers: Sequence[OffsetTracker]) -> None:
        """Send back the failures and commit the offsets that `_read` has left. See `OffsetTracker` for deferred commits."""
        self.delivery.commit(run, trackers)
        if self._flow.held_until_ms is not None:  # a kill during the hold must repeat no call
            for tracker in trackers:
                tracker.commit_deferred()
        self._member.record_confirmed()
        self._share.rotate(trackers)

    def subscribe(self, precedes_topic: bool = False) -> None:
        """See `GroupMember.subscribe`."""
        self._replicas.choose()
        self._member.subscribe(precedes_topic)

    def pause(self, is_last: bool = False) -> None:
        """After a failure or in a pause, commit what has succeeded and release the queues, unless a call still runs."""
        share = self._share
        try:
            if self.delivery.halt(_PAUSE_WAIT_SECONDS):
                share.release(is_pause=not is_last)
        except Exception:  # the poll's failure is the one to report
            self._context.warn(
                f"Group {self._member.group} could not commit its latest offsets, so some messages are delivered again."
            )
        self.tally.log.flush(is_last=not share.is_long_running)
        if share.is_long_running:
            self._replicas.reset()  # its master may be gone

    def close(self) -> ConsumeResult:
        """Finish the calls, commit the offsets, release the locks and end the processes. Return the unreported counts."""
        try:
            self.delivery.finish(self._poll_for_handover, self._share.release_others)
            self._flow.await_last_gap(self._member.arguments.batch_size)
        except BaseException as failure:
            if not self._context.is_interruption(failure):
                self.pause(is_last=True)
            self.abandon()
            raise
        try:
            self._share.release()
        finally:
            self.abandon()
        self.tally.log.flush(is_last=True)
        return self.tally.take_result(*self._waiting)

    def abandon(self) -> None:
        """End the processes and let the locks expire, without writing anything."""
        self.delivery.close()
        self._share.locks.stop_renewing()

    def _poll_for_handover(self) -> bool:
        return False
