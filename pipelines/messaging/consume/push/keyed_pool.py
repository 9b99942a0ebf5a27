"""Share the buffered messages of a group with `fair_by` among its processes, so that the keys take turns.

A process has one open chunk at a time, with the next calls of every key. `Turns` starts them as threads and rates allow.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

import numpy as np
import pyarrow as pa

from commitlake.pipelines.engine.plugins.rate_limit import RateLimit
from commitlake.pipelines.messaging.consume.flow import Flow
from commitlake.pipelines.messaging.consume.key_reader import MAX_PENDING
from commitlake.pipelines.messaging.consume.keys.backlog import Capacity, KeyedBacklog
from commitlake.pipelines.messaging.consume.keys.turns import (
    KEY,
    TURN,
)
from commitlake.pipelines.messaging.consume.priorities import urgency_levels
from commitlake.pipelines.messaging.consume.push.call_gate import GATE
from commitlake.pipelines.messaging.consume.push.keyed_buffer import keyed
from commitlake.pipelines.messaging.consume.push.keyed_portions import WaitingMessages, column_of
from commitlake.pipelines.messaging.consume.push.pool import MessagePool
from commitlake.pipelines.messaging.consume.push.portions import (
    CHUNK_SECONDS,
    MAX_CHUNK_MESSAGES,
    MAX_RECORDED_MESSAGES,
)
from commitlake.pipelines.messaging.consume.push.suspects import CalledRange
from commitlake.pipelines.messaging.consume.push.work import (
    BufferedQueue,
    CallSettings,
    Chunk,
    ChunkReport,
    ProcessState,
)
from commitlake.pipelines.messaging.consume.skipping.clearance import Clearance

# A chunk has at least this many calls per thread.
_CALLS_PER_THREAD = 8
# One key may fill this part of a buffer's bytes.
_KEY_PART = 0.2


class KeyedPool(MessagePool):
    """A pool of `KeyedBuffer`s. Their backlogs may only be used while `lock` is held."""

    def __init__(
        self, settings: CallSettings, stopped_at: Callable[[], float], now_ms: Callable[[], int]
    ) -> None:
        super().__init__(settings, stopped_at)
        self._now_ms = now_ms

    @property
    def awaits_send_back(self) -> bool:
        with self._lock:
            queues = [each for each in self._queues.values() if each.buffer.progress.failed]
            if any(keyed(each).unsent or each.send_back_error for each in self._queues.values()):
                return False
            return any(
                keyed(each).backlog.front < each.end
                and 2 * len(each.buffer.progress.failed) >= self.capacity().keys
                for each in queues
            )

    def note_send_back_ended(self) -> None:
        with self._lock:
            self._ask_for_poll()
            self.notify()

    def held_keys(self) -> Collection[int]:
        with self._lock:
            return self._flow.held_keys(self._now_ms(), *(each.holds for each in self._backlogs()))

    def capacity(self) -> Capacity:
        with self._lock:
            most = max(MAX_PENDING // max(len(self._queues), 1), 1)
            return Capacity(min(self._limits().messages, most), most, self._settings.options.batch_size)

    def control_flow(self, flow: Flow, rate: RateLimit | None) -> None:
        with self._lock:
            self._is_held = flow.held_until_ms is not None
            if self._is_held or rate != self._rate:
                self._recall()
            self._flow, self._rate = flow, rate
            self.obey_holds()

    def obey_holds(self) -> None:
        """Recall and drop the messages of the held keys, and with one thread those that would overtake them."""
        with self._lock:
            if held := self.held_keys():
                for queue in self._queues.values():
                    keyed(queue).drop_keys(held)
                for chunk in self._chunks:
                    if chunk.is_open and np.isin(column_of([chunk], KEY), list(held)).any():
                        chunk.stop()
            # A hold may have ended during a fetch, or before its message was fetched again.
            for queue in self._queues.values() if self._settings.options.is_serial else ():
                keyed(queue).drop_overtaking()

    def wants_pull(self, ends: Mapping[BufferedQueue, int]) -> bool:
        with self._lock:
            held, capacity = self.held_keys(), self.capacity()
            return any(
                keyed(each).backlog.is_front_due(end, held, capacity)
                or keyed(each).backlog.is_behind_due(end, held)
                or len(self.fetchable(each, end, held, part=0.5))
                for each, end in ends.items()
                if self.is_read(each)
            )

    def is_read(self, queue: BufferedQueue) -> bool:
        return self._has(queue) and not queue.buffer.is_draining

    def fetchable(self, queue: BufferedQueue, end: int, held: Collection[int], part: float = 1) -> np.ndarray:
        """Return a queue's unfetched entries for which there is room, of the keys that use at most a part of theirs."""
        with self._lock:
            buffer, limit = keyed(queue), self._limits().size_bytes
            entries = buffer.backlog.unfetched(end, held)
            if not len(entries) or buffer.size_bytes > limit * part:
                return entries[:0]
            # The buffer's second half is kept for the first message of each key.
            per_key = limit * _KEY_PART if buffer.size_bytes <= limit / 2 * part else 1
            return buffer.backlog.within_bytes(entries, per_key, part)

    def free_bytes(self, queue: BufferedQueue) -> int:
        with self._lock:
            return max(self._limits().size_bytes // 2 - queue.buffer.size_bytes // 2, 0)

    def add_fetched(
        self,
        fetched: Mapping[BufferedQueue, tuple[pa.RecordBatch | None, np.ndarray, int]],
        clearance: Clearance,
    ) -> list[pa.RecordBatch]:
        """Add each queue's rows, given the offsets that were asked for and the epoch then. Return the added rows."""
        with self._lock:
            current = {
                queue: (rows, asked)
                for queue, (rows, asked, epoch) in fetched.items()
                if self._has(queue) and queue.buffer.epoch == epoch
            }
            added = [rows for rows, _ in current.values() if rows is not None]
            self._drop_replaced(added)
            for queue, (rows, asked) in current.items():
                queue.add_clearance(clearance)
                keyed(queue).add_fetched(rows, asked)
            if added:
                self._recall()  # so that the new keys get their turns
            self.obey_holds()
            self.notify()
            return added

    def take(self, process: int, states: Sequence[ProcessState]) -> Chunk | None:
        with self._lock:
            options, state = self._settings.options, states[process]
            running = sum(each.demand for each in state.chunks)
            queues = list(self._takeable())
            if (
                not (queues and state.accepts_more)
                or any(each.is_open for each in state.chunks)
                or (running >= options.threads and not state.is_advancing)
            ):
                return None
            waiting = WaitingMessages(
                queues, urgency_levels([each.queue for each in queues], self._urgency()), options
            )
            turn = self._flow.rotate()
            waiting.leave_to(self._chunks, turn, len(states))
            most = MAX_RECORDED_MESSAGES if self._is_recorded else MAX_CHUNK_MESSAGES
            least = _CALLS_PER_THREAD * options.threads * options.batch_size
            count = max(int(min(self._pace(1) * CHUNK_SECONDS, most)), least)
            if (portion := waiting.choose(self._flow.key_pace, count, turn // len(states))) is None:
                return None
            if portion.is_alone:
                GATE.reserve()
            stop_at = min(self.last_start, *(each.held_until() for each in portion.messages))
            is_early = running >= options.threads
            chunk = Chunk(
                options, list(portion.messages), portion.are_suspects, stop_at, is_early, turns=portion.turns
            )
            if (portion.are_suspects and state.chunks) or not GATE.enter(chunk, portion.is_alone):
                return None
            for queue, (offsets, turns) in portion.messages.items():
                self._fill(chunk, queue, offsets, turns, portion.is_alone)
            self._chunks.add(chunk)
            self.notify()
            return chunk

    def report(self, chunk: Chunk, report: ChunkReport) -> None:
        with self._lock:
            if report.started is not None:
                self._flow.key_pace.note(*report.started)
            super().report(chunk, report)
            if not chunk.is_open:
                chunk.identities = [
                    [
                        rows.filter(np.isin(rows["queue_offset"], keyed(queue).offsets_of(chunk)))
                        for rows in own
                    ]
                    for queue, own in zip(chunk.queues, chunk.identities, strict=True)
                ]
            if report.uncalled or report.suspects:
                self.obey_holds()
            if report.failed and self.awaits_send_back:
                self._ask_for_poll()

    def hold_for_listener(self) -> None:
        self.obey_holds()

    def _takeable(self) -> Iterator[BufferedQueue]:
        """No message is overtaken in a way that the positions cannot store, so a consumer that winds down takes none."""
        now = time.monotonic()
        if now < self._calls_until and not (self.is_winding_down or self.is_clogged or self._is_held):
            for each in self._queues.values():
                if each.buffer.waiting_messages and not each.buffer.is_draining and now < each.held_until():
                    yield each

    def _fill(
        self, chunk: Chunk, queue: BufferedQueue, offsets: np.ndarray, turns: np.ndarray, is_alone: bool
    ) -> None:
        order = np.argsort(offsets)
        offsets, turns = offsets[order], turns[order]
        parts = [
            rows.append_column(
                TURN, pa.array(turns[np.searchsorted(offsets, rows["queue_offset"].to_numpy())])
            )
            for rows in keyed(queue).take_rows(chunk, offsets)
        ]
        runs = np.split(offsets, np.flatnonzero(np.diff(offsets) > 1) + 1) if self._is_recorded else ()
        chunk.add(
            queue,
            parts,
            [CalledRange(queue.name, int(each[0]), int(each[-1]) + 1) for each in runs],
            is_alone,
        )

    def _backlogs(self) -> Iterator[KeyedBacklog]:
        return (keyed(each).backlog for each in self._queues.values())
