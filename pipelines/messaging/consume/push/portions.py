"""Decide which waiting messages a process takes next. Suspects come first; `process_choice.py` divides the others."""

import math
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.push.process_choice import Capacity, ProcessLoad, assign
from commitlake.pipelines.messaging.consume.push.work import BufferedQueue, Chunk, ProcessState

# A process takes messages for about this long, but at most this many.
CHUNK_SECONDS, MAX_CHUNK_MESSAGES = 0.25, 20_000
# A process keeps its messages for this long, although another one is free.
RECALL_SECONDS = 0.15
# The limit while chunks are recorded, because their messages are called one at a time if the job is killed.
MAX_RECORDED_MESSAGES = 2_000


@dataclass(frozen=True)
class Portion:
    """The next chunk of one process.

    Attributes:
        messages: The most messages to take from each queue. Empty if the process gets none now.
        are_suspects, is_early: See `Chunk`.
        is_alone: A message waits until no other call runs in the whole job, even if this process does not get it.
        recalled: The chunks that should return their unstarted calls.
    """

    messages: Mapping[BufferedQueue, int] = field(default_factory=dict)
    are_suspects: bool = False
    is_early: bool = False
    is_alone: bool = False
    recalled: Sequence[Chunk] = ()


def choose_portion(
    process: int,
    states: Sequence[ProcessState],
    takeable: Iterable[BufferedQueue],
    options: CallOptions,
    pace: float,
    *,
    is_recorded: bool,
    is_winding_down: bool,
) -> Portion:
    """Choose one process's part of the waiting messages. `pace` is the messages per second that a process manages."""
    ready = sorted(takeable, key=lambda each: each.served_at)
    is_idle = states[process].accepts_more and not states[process].chunks
    if isolated := next((each for each in ready if each.is_isolated), None):
        return Portion({isolated: 1} if is_idle else {}, are_suspects=True, is_alone=True)
    most = MAX_RECORDED_MESSAGES if is_recorded else MAX_CHUNK_MESSAGES
    if is_idle and (suspects := [each for each in ready if each.buffer.has_suspects]):
        return Portion(dict.fromkeys(suspects, most), are_suspects=True)
    ready, size = [each for each in ready if not each.buffer.has_suspects], options.batch_size
    loads = [
        ProcessLoad(sum(chunk.demand for chunk in each.chunks), each.accepts_more, each.is_advancing)
        for each in states
    ]
    waiting = [math.ceil(each.buffer.waiting_below(each.limit(is_winding_down)) / size) for each in ready]
    series_calls = math.ceil(max(min(pace * CHUNK_SECONDS, most) / size, options.threads))
    assignment = assign(loads, waiting, Capacity(options.threads, options.is_serial, series_calls))
    overtaken = (chunk for index in assignment.recalled for chunk in states[index].chunks)
    return Portion(
        {ready[index]: calls * size for index, calls in assignment.calls.get(process, {}).items()},
        is_early=loads[process].demand >= options.threads,
        # A fast listener ends its series sooner than the messages could move to another process.
        recalled=[chunk for chunk in overtaken if time.monotonic() - chunk.taken_at >= RECALL_SECONDS],
    )
