"""Match requests to cancel with timed messages, in Arrow tables.

Only rows with the same name affect each other. A few requests are matched on the driver, and many on the executors, where
each task has all the rows of some names.
"""

import pickle
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc

# `slot` is the due time that a request names. If it is `by_key`, only a recall has one, which is not rounded yet.
# `request` is its row number in the input.
REQUESTS = pa.schema({"name": pa.string(), "slot": pa.int64(), "by_key": pa.bool_(), "request": pa.int64()})
# `row` is the input row number of a message in the same put, which has no `source_offset` yet. It is -1 otherwise.
TARGETS = pa.schema(
    {
        "name": pa.string(),
        "kind": pa.string(),
        "due_ms": pa.int64(),
        "source_offset": pa.int64(),
        "row": pa.int64(),
    }
)
# One row per cancellation record. `request_min` is the first request that needs the record.
SLOTS = pa.schema(
    {"name": pa.string(), "due_ms": pa.int64(), "is_stored": pa.bool_(), "request_min": pa.int64()}
)
WIDEST_SLOT_MS = 1_000
_NAMED = 5


def match(requests: pa.Table, targets: pa.Table) -> pa.Table:
    """Pair each request with the timed messages that it cancels: those in its slot, or by key, those before it."""
    slot, due_ms, is_earlier = pc.field("slot"), pc.field("due_ms"), pc.field("row") < pc.field("request")
    # The precision may have changed since the message's due time was rounded up.
    is_named = slot.is_null() | ((slot <= due_ms) & (due_ms - WIDEST_SLOT_MS < slot))
    applies = pc.if_else(pc.field("by_key"), is_earlier & is_named, slot == due_ms)
    timers = targets.filter(pc.field("kind") == "timer")
    return requests.join(timers, "name", join_type="inner", use_threads=False).filter(applies)


def slots_of(requests: pa.Table, targets: pa.Table) -> pa.Table:
    """Return the SLOTS of the records that carry out the requests by key."""
    matches = match(requests, targets).filter(pc.field("by_key"))
    matches = matches.append_column("is_stored", pc.less(matches["row"], 0))
    return matches.group_by(SLOTS.names[:3], use_threads=False).aggregate([("request", "min")])


def withdrawn_of(requests: pa.Table, targets: pa.Table) -> pa.Table:
    """Return the number, as `row`, of each input row that is a request by key or a message that such a request cancels."""
    by_key = requests.filter(pc.field("by_key"))
    messages = match(by_key, targets).filter(pc.field("row") >= 0)["row"]
    return pa.table({"row": pa.chunked_array([*messages.chunks, *by_key["request"].chunks], pa.int64())})


@dataclass(frozen=True)
class RequestSample:
    """The number of some requests, and the row number and name of the first few."""

    count: int = 0
    first: tuple[tuple[int, str], ...] = ()

    @classmethod
    def of(cls, requests: pa.Table) -> RequestSample:
        first = requests.sort_by("request").slice(0, _NAMED).to_pylist()
        return cls(requests.num_rows, tuple((each["request"], each["name"]) for each in first))

    def __add__(self, other: RequestSample) -> RequestSample:
        return RequestSample(self.count + other.count, tuple(sorted(self.first + other.first)[:_NAMED]))

    @property
    def names(self) -> list[str]:
        return [name for _, name in self.first]


@dataclass(frozen=True)
class CancelOutcome:
    """The outcome of a set of cancellation requests.

    Attributes:
        cancelled: The number of cancelled messages.
        missed: The number of requests that cancelled none.
        for_levels: The requests that name a message which waits by delay level.
        unexplained: The other requests that cancelled nothing.
        has_unexplained_time: Whether one of those names a due time.
    """

    cancelled: int = 0
    missed: int = 0
    for_levels: RequestSample = RequestSample()
    unexplained: RequestSample = RequestSample()
    has_unexplained_time: bool = False

    @classmethod
    def of(cls, requests: pa.Table, targets: pa.Table) -> CancelOutcome:
        matches = match(requests, targets)
        missed = requests.filter(pc.invert(pc.is_in(requests["request"], matches["request"].unique())))
        delayed = targets.filter(pc.field("kind") == "schedule")["name"].unique()
        unexplained = missed.filter(pc.invert(pc.is_in(missed["name"], delayed)))
        return cls(
            matches.group_by(["source_offset", "row"]).aggregate([]).num_rows,
            missed.num_rows,
            RequestSample.of(requests.filter(pc.is_in(requests["name"], delayed))),
            RequestSample.of(unexplained),
            not pc.all(unexplained["by_key"], min_count=0).as_py(),
        )

    def __add__(self, other: CancelOutcome) -> CancelOutcome:
        """Combine the outcomes for different names."""
        return CancelOutcome(
            self.cancelled + other.cancelled,
            self.missed + other.missed,
            self.for_levels + other.for_levels,
            self.unexplained + other.unexplained,
            self.has_unexplained_time or other.has_unexplained_time,
        )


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
