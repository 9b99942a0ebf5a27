"""The steps that every reader of a client's queues takes: fetch and filter a batch, send back failures, commit offsets."""

import shlex
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.batch_outcome import ERRORS_LISTED, BatchOutcome, uncommitted
from commitlake.pipelines.messaging.consume.fetching.batches import (
    Extent,
    FetchBatch,
    QueueRange,
    fetch_batch,
    limit_ranges,
    next_ranges,
)
from commitlake.pipelines.messaging.consume.fetching.class_filtering import apply_class_filter
from commitlake.pipelines.messaging.consume.fetching.pacing import WATCH_SECONDS
from commitlake.pipelines.messaging.consume.keys.leftovers import Leftovers
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import RunLimits
from commitlake.pipelines.messaging.consume.priorities import outranked, read_urgency
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.retries.send_back_failures import send_back_failures
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.skipper import Skipper
from commitlake.pipelines.messaging.consume.skipping.clearance import Clearance, last_append
from commitlake.pipelines.messaging.retry.backoff import with_backoff
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.reading.query.holds import read_hold_end_ms
from commitlake.pipelines.storage.encodings.key_positions import KeyPositions
from commitlake.pipelines.storage.metadata.groups import DEFAULT_RETRY_MAX_TIMES
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import Snapshot

# A batch that is too large is shortened to this part of the limit, so that one more attempt is usually enough.
_BYTES_AIMED_AT = 0.9


def invalid_result(error: str) -> StoreError:
    """Build the error for a return value that indicates a bug in the listener rather than a bad message."""
    return StoreError(
        f"The {error}. That call has failed, and the calls that had succeeded were committed. Fix the listener.",
        code="LISTENER_RESULT_INVALID",
    )


def lost_queue_warning(queue: Queue) -> str:
    return (
        f"Queue {queue[1]} of {queue[0]} was reset or unsubscribed, or its lock expired, so this run no longer "
        "commits its offset. The messages of its last batch may be delivered again."
    )


class ClientReader:
    """Reads one client's queues, up to the end offsets that they have when the reader is created."""

    def __init__(self, run: ConsumerRun, offsets: OffsetTracker, class_filter: ClassFilter | None) -> None:
        client = offsets.client
        self._run = run
        self._selection = client.selection
        self._offsets = offsets
        self._class_filter = class_filter
        self._skipper = Skipper(run, offsets)
        # Of the messages that were fetched last.
        self._clearance = Clearance(-1)
        self._lock_name = client.lock_name
        self._shared = {queue for queue in client.queues if client.selection.origin_in(queue[0]) is not None}
        queues = [
            queue
            for queue in client.queues
            if run.locks is None or client.lock_name(queue) not in run.locks.left
        ]
        self._position = offsets.start(queues, run.may_have_keys)
        self._urgency = read_urgency(self._position.snapshot, queues)
        self._leftovers = None
        if self._position.keys and run.options.fair_by is None:
            self._leftovers = Leftovers(offsets, self._position)
        offsets.complete = None if self._leftovers is None else self._leftovers.completed
        self._owned = [queue for queue in queues if self._owns(queue)]
        self._ends = dict(self._position.ends)
        self._generations = {queue: offset.generation for queue, offset in self._position.committed.items()}
        self._may_have_blocked = run.options.orderly or bool(self._position.in_flight)
        # A broadcasting client gets every message, even one that the group has sent back in clustering mode.
        self._claimant = run.group.group if run.sends_back else None

    def must_yield(self, snapshot: Snapshot) -> bool:
        """Return whether the poll should end, because new messages may have another key or a higher priority."""
        run, before = self._run, self._position.snapshot
        if (
            (self._urgency or run.options.fair_by is not None)
            and time.monotonic() - run.began >= max(run.poll.next_in_seconds, WATCH_SECONDS)
            and run.limits == RunLimits()  # a limit is a rate per interval
            and last_append(snapshot) > last_append(before)
        ):
            old, new = map(read_unverified_log_offsets, (before, snapshot))
            grown = [queue for queue in self._owned if new.next_of(*queue) > old.next_of(*queue)]
            run.has_yielded |= bool(
                grown if run.options.fair_by else outranked(self._position.unread, grown, self._urgency)
            )
        return run.has_yielded

    def _owns(self, queue: Queue) -> bool:
        return self._run.owns(self._lock_name(queue))

    def _fetch(
        self,
        starts: Mapping[Queue, int],
        ends: Mapping[Queue, int],
        entries: int,
        max_bytes: float,
        delivered: Mapping[Queue, np.ndarray],
    ) -> FetchBatch | None:
        """Select up to `entries` queue entries and `max_bytes`, within the run's limits. None if those allow no message.

        The messages that the group skips are recorded and left out, and do not count towards the limits.

        Args:
            delivered: Offsets to leave out.
        """
        run, position, generations, group = self._run, self._position, self._generations, self._claimant

        def fetch(ranges: Sequence[QueueRange]) -> FetchBatch:
            extent = self._known_extent(ranges, max_bytes)
            batch = fetch_batch(
                position.source, ranges, group, self._selection, position.snapshot, extent, position.is_ahead
            )
            batch = batch.without(delivered)
            if self._leftovers is None:
                return batch
            return self._leftovers.only_unfinished(batch, self._skipper.decide_surveyed)

        run.tags.expect_intended(position.source, self._selection.subscription)
        messages, size_bytes = run.remaining()
        has_retries = any(starts[queue] < ends[queue] for queue in self._shared & starts.keys())
        # With a filter, skips or other topics' retries, the entries needed for `messages` are unknown.
        has_gaps = has_retries or run.skips.has_any or self._leftovers is not None
        if messages is not None and self._selection.is_all and not has_gaps:
            entries = min(entries, messages)
        batch = fetch(next_ranges(starts, ends, generations, entries))
        while batch.size_bytes > max_bytes and (entries := sum(each.messages for each in batch.ranges)) > 1:
            entries = int(entries * _BYTES_AIMED_AT * max_bytes / batch.size_bytes)
            batch = fetch(next_ranges(starts, ends, generations, max(entries, 1)))
        skipped = self._skipper.decide(batch)
        self._clearance = skipped.clearance
        batch = batch.without(skipped.offsets)
        if messages is None and size_bytes is None:
            return batch
        limited, limited_bytes = limit_ranges(batch, messages, size_bytes)
        if size_bytes is not None and limited_bytes > size_bytes and run.taken_messages:
            return None  # only a run's first message may exceed --max-bytes
        return batch if limited == batch.ranges else fetch(limited).without(skipped.offsets)

    def _cleared(self, batch: FetchBatch) -> FetchBatch:
        """Record and leave out the messages that the group skips."""
        skipped = self._skipper.decide(batch)
        self._clearance = skipped.clearance
        return batch.without(skipped.offsets)

    def _known_extent(self, ranges: Sequence[QueueRange], max_bytes: float) -> Extent | None:
        """Return an extent of the ranges that has at most `max_bytes`, if that is cheaper than the exact one."""
        return None

    def _filtered(self, batch: FetchBatch) -> FetchBatch:
        if self._class_filter is None:
            return batch
        run = self._run
        max_bytes = run.context.store.settings["maxUnpackedBytes"]
        filtered = apply_class_filter(
            batch, self._class_filter, run.group.group, self._selection.retry_topics, max_bytes
        )
        run.tally.add_filter_errors(filtered.errors)
        for error, messages in Counter(filtered.errors).most_common(ERRORS_LISTED):
            run.context.info(f"{messages:,} failed: class filter: {error}")
        self._ends |= {each.queue: each.to_offset for each in filtered.stopped}
        return filtered.batch

    def _send_back(self, ranges: Sequence[QueueRange], outcome: BatchOutcome) -> None:
        """Retry or dead-letter the failed messages. Their offsets may be committed only afterwards."""
        if outcome.unsuspended.num_rows or outcome.staged.count:
            topic = self._selection.subscription.topic
            self._count_sent(outcome, send_back_failures(self._run, topic, outcome, ranges))

    def _count_sent(self, outcome: BatchOutcome, counts: Mapping[str, int]) -> None:
        tally, failed, staged = self._run.tally, outcome.unsuspended, outcome.staged
        tally.counts.sent_back.update(counts)
        if not self._run.sends_back:
            tally.counts.not_retried += failed.num_rows + staged.count
            tally.log.kept(pa.concat_tables([failed, staged.sample]))
            tally.log.count_unnamed(staged.count - staged.sample.num_rows)

    def _with_delays(self, failed: pa.Table) -> pa.Table:
        return with_backoff(failed, self._run.context.store.settings, self._run.options.retry_delays_ms)

    def _commit(
        self, ranges: Sequence[QueueRange], outcome: BatchOutcome, next_offsets: Mapping[Queue, int]
    ) -> set[Queue]:
        """Commit the offsets, and the messages that block queues. Return the queues that the run has lost."""
        run, tally = self._run, self._run.tally
        advances = [
            self._offsets.advance(
                each.queue, next_offsets[each.queue], each.generation, run.locks is not None
            )
            for each in ranges
            if self._owns(each.queue)
        ]
        held, suspended = outcome.held, dict[Queue, list[int]]()
        self._may_have_blocked |= bool(held.num_rows)
        if self._may_have_blocked:
            suspended = outcome.suspended(ranges)
            holding = {ranges[index].queue for index in held["queue"].to_pylist()}
            retried = {
                each.queue: outcome.delivered.filter(pc.field("queue") == index)["queue_offset"].to_numpy()
                for index, each in enumerate(ranges)
                if each.queue in self._shared
            }
            self._offsets.commit_in_flight(
                advances, suspended, outcome.pauses_ms(ranges), self._position.in_flight, retried, holding
            )
            self._ends |= {queue: next_offsets[queue] for queue in suspended}
            self._warn_if_endless(suspended)
            if suspended:
                tally.log.kept(outcome.failed.filter(pc.field("is_suspended")))
            if holding:
                context = run.context
                run.flow.held_until_ms = read_hold_end_ms(
                    context.store.snapshot(), run.group.group, context.now_ms
                )
        # A message that was sent back is not called again after a crash, but one that blocks its queue must be the next.
        return next_offsets.keys() - self._offsets.commit(advances, may_defer=not suspended)

    def _commit_keys(self, positions: Mapping[Queue, KeyPositions], may_defer: bool) -> set[Queue]:
        """Like `_commit`, for a group with `fair_by`."""
        offsets, has_locks = self._offsets, self._run.locks is not None
        advances = [
            replace(
                offsets.advance(queue, each.lowest, self._position.generation_of(queue), has_locks), keys=each
            )
            for queue, each in positions.items()
            if self._owns(queue)
        ]
        if self._position.in_flight:  # from a hold before the group had `fair_by`
            offsets.commit_in_flight(advances, {}, {}, {}, dict.fromkeys(positions, ()))
        return positions.keys() - offsets.commit(advances, may_defer)

    def _note_finished(
        self,
        ranges: Sequence[QueueRange],
        outcome: BatchOutcome,
        next_offsets: Mapping[Queue, int],
        unsent: Collection[Queue] = (),
    ) -> None:
        """Remember the calls that the offsets do not cover, except in the queues whose failures are `unsent`."""
        indexes, offsets = (
            each.to_numpy() for each in uncommitted(outcome.delivered, ranges, next_offsets).columns
        )
        suspended = outcome.suspended(ranges) if len(offsets) else {}
        for index, each in enumerate(ranges):
            if each.queue not in unsent:
                ahead = np.setdiff1d(offsets[indexes == index], suspended.get(each.queue, ()))
                self._offsets.finished.note(each.queue, each.generation, ahead, next_offsets[each.queue])

    def _warn_if_endless(self, suspended: Mapping[Queue, Sequence[int]]) -> None:
        """Warn if a message blocks its queue beyond the default retry limit, which the user may believe to apply."""
        group = self._run.group
        if group.has_retry_limit or self._run.options.max_reconsume_times != INT_MAX:
            return
        for queue, offsets in suspended.items():
            waits = self._position.in_flight.get(queue, ())
            failures = [wait for wait in waits if wait.queue_offset in offsets and not wait.holds_group]
            if any(wait.attempts >= group.retry_max_times for wait in failures):
                self._run.context.warn_once(
                    f"Queue {queue[1]} of {queue[0]} is still blocked after {group.retry_max_times} retries. Group "
                    f"{group.group} retries forever, because the store has no record that its limit was set. To apply "
                    f"the limit, run `topics update-group {shlex.quote(group.group)} --retry-max-times "
                    f"{DEFAULT_RETRY_MAX_TIMES}`."
                )
