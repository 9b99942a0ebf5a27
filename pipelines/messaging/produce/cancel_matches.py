"""Match requests to cancel with messages, in Arrow tables.

Only rows with the same name affect each other. A few requests are matched on the driver, and many on the executors, where
each task has all the rows of some names.
"""

import pickle
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

# `slot` is the due time that a request names. If it is `by_key`, only a recall has one, which is not rounded yet.
# `request` is its row number in the input. `held_ms` is the time of a request that holds its key in a unique topic.
REQUESTS = pa.schema(
    {
        "name": pa.string(),
        "slot": pa.int64(),
        "by_key": pa.bool_(),
        "request": pa.int64(),
        "held_ms": pa.int64(),
    }
)
# Only a pending timer has `due_ms`. `row` is the input row number of a message in the same put, which has no
# `source_offset` yet. It is -1 otherwise. `state` is null if the message can be cancelled, and otherwise says why not.
TARGETS = pa.schema(
    {
        "name": pa.string(),
        "due_ms": pa.int64(),
        "source_offset": pa.int64(),
        "row": pa.int64(),
        "state": pa.string(),
    }
)
# One row per record in the timer topic: a cancellation in the slot `due_ms`, or else a hold.
# `request_min` is the first request that needs the record.
SLOTS = pa.schema(
    {"name": pa.string(), "due_ms": pa.int64(), "request_min": pa.int64(), "held_ms_max": pa.int64()}
)
WIDEST_SLOT_MS = 1_000
# A warning names this many keys.
MAX_NAMED = 5


def match(requests: pa.Table, targets: pa.Table) -> pa.Table:
    """Pair each request with the messages that it cancels: the timers in its slot, or by key, the messages before it."""
    slot, due_ms, is_earlier = pc.field("slot"), pc.field("due_ms"), pc.field("row") < pc.field("request")
    # The precision may have changed since the message's due time was rounded up.
    is_named = slot.is_null() | ((slot <= due_ms) & (due_ms - WIDEST_SLOT_MS < slot))
    applies = pc.if_else(pc.field("by_key"), is_earlier & is_named, slot == due_ms)
    pending = targets.filter(pc.field("state").is_null())
    return requests.join(pending, "name", join_type="inner", use_threads=False).filter(applies)


def slots_of(requests: pa.Table, targets: pa.Table) -> pa.Table:
    """Return the SLOTS of the records with which the requests by key cancel stored timers and hold their keys."""
    timers = match(requests, targets).filter(pc.field("by_key") & (pc.field("row") < 0))
    holds = requests.filter(pc.field("held_ms").is_valid())
    parts = [timers.select(["name", "due_ms", "request"]), holds.select(["name", "request", "held_ms"])]
    by_record = pa.concat_tables(parts, promote_options="default").group_by(
        ["name", "due_ms"], use_threads=False
    )
    slots = by_record.aggregate([("request", "min"), ("held_ms", "max")]).select(SLOTS.names)
    return slots.sort_by([("request_min", "ascending"), ("due_ms", "ascending")])


def withdrawn_of(requests: pa.Table, targets: pa.Table) -> pa.Table:
    """Return the number, as `row`, of each message of the input that a request by key cancels."""
    return match(requests, targets).filter(pc.field("by_key") & (pc.field("row") >= 0)).select(["row"])


@dataclass(frozen=True)
class CancelOutcome:
    """The outcome of a set of cancellation requests.

    Attributes:
        cancelled: The number of cancelled messages, other than those of `withdrawn_of`.
        missed: The number of requests that cancelled none.
        unknown: The number of those that neither name a known message nor hold their key.
        first_missed: The row numbers of the first missed requests, each with a sentence about its key.
    """

    cancelled: int = 0
    missed: int = 0
    unknown: int = 0
    first_missed: tuple[tuple[int, str], ...] = ()

    @classmethod
    def of(cls, requests: pa.Table, targets: pa.Table) -> CancelOutcome:
        matches = match(requests, targets)
        counted = matches.filter(~pc.field("by_key") | (pc.field("row") < 0))
        missed = requests.filter(pc.invert(pc.is_in(requests["request"], matches["request"].unique())))
        ended = targets.filter(pc.field("state").is_valid())
        unknown = missed.filter(pc.invert(pc.is_in(missed["name"], ended["name"].unique())))
        first = missed.sort_by("request").slice(0, MAX_NAMED).to_pylist()
        return cls(
            counted.group_by(["source_offset", "row"]).aggregate([]).num_rows,
            missed.num_rows,
            unknown["held_ms"].null_count,
            tuple((each["request"], _explain(each, ended)) for each in first),
        )

    def __add__(self, other: CancelOutcome) -> CancelOutcome:
        """Combine the outcomes for different names."""
        return CancelOutcome(
            self.cancelled + other.cancelled,
            self.missed + other.missed,
            self.unknown + other.unknown,
            tuple(sorted(self.first_missed + other.first_missed)[:MAX_NAMED]),
        )


def _explain(request: dict[str, Any], ended: pa.Table) -> str:
    """Say what has become of the newest message with the name of a request that cancelled none."""
    topic, plus, key = request["name"].partition("+")
    named = f"{key!r} in topic {topic}" if plus else repr(topic)
    if request["slot"] is not None or not request["by_key"]:
        return f"{named} has no pending timer at that time; a request without a time matches any message."
    if rows := ended.filter(pc.field("name") == request["name"]):
        newest = rows.filter(pc.field("source_offset") == pc.max(rows["source_offset"]))
        return f"{named} is {', '.join(sorted(newest['state'].to_pylist()))}."
    if request["held_ms"] is not None:
        return f"{named} has no message yet; within the topic's window, a put stores it as cancelled."
    return f"{named} is unknown."


def pickled_outcome(requests: pa.Table, targets: pa.Table) -> pa.Table:
    return pa.table({"outcome": [pickle.dumps(CancelOutcome.of(requests, targets))]})


def in_task(
    function: Callable[[pa.Table, pa.Table], pa.Table], batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Call a function of REQUESTS and TARGETS in `mapInArrow`, on a partition that has rows of both."""
    if listed := list(batches):
        rows, is_request = pa.Table.from_batches(listed), pc.field("request").is_valid()
        requests, targets = rows.filter(is_request), rows.filter(~is_request)
        found = function(
            requests.select(REQUESTS.names).cast(REQUESTS), targets.select(TARGETS.names).cast(TARGETS)
        )
        yield from found.to_batches()
