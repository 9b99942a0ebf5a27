"""Apply the rule of unique topics to an input's rows and to the stored records with their keys, one key at a time.

This runs on the driver for a small input, and otherwise on the executors. It streams, so a key may have any number of rows.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import batched, chain, groupby, tee
from operator import attrgetter
from typing import NamedTuple

import pyarrow as pa

from commitlake.pipelines.messaging.produce.cancel_matches import WIDEST_SLOT_MS
from commitlake.pipelines.messaging.unique.rule import (
    Cancellation,
    Holder,
    Offer,
    State,
    Verdict,
    verdicts_on,
)

# The `row` of a record that another put has stored, and of one that an earlier attempt of this put has appended.
OTHER_RECORD, OWN_RECORD = -1, -2
REFUSED = pa.schema({"row": pa.int64(), "verdict": pa.string()})

_BATCH_ROWS = 20_000


class KeyRow(NamedTuple):
    """A row of the input or a stored record. The fields of the other kind are None.

    Attributes:
        row: The number of the input row, or OTHER_RECORD or OWN_RECORD.
        state: With the next three fields, describes another put's record, as in `Holder`.
        is_half: With the remaining fields, describes an input row, as in `with_uniqueness`.
    """

    name: str
    row: int
    content: int | None
    state: str | None
    timer_ms: int | None
    is_open: bool | None
    cancelled_ms: int | None
    is_half: bool | None
    cancels: bool | None
    by_key: bool | None
    due_ms: int | None
    sent_ms: int | None


@dataclass(frozen=True)
class EarlierAttempt:
    """The progress of a batch in its earlier attempts.

    Attributes:
        append_ids: The ids of its appends.
        end_row: The input row that those have reached.
        has_cancelled: Whether its requests to cancel by key have been carried out.
    """

    append_ids: list[str]
    end_row: int
    has_cancelled: bool


def refused_rows(
    batches: Iterable[pa.RecordBatch], are_sends: bool, earlier: EarlierAttempt
) -> Iterator[pa.RecordBatch]:
    """Return the input rows whose verdict is not ACCEPTED, as REFUSED.

    Args:
        batches: The columns of KeyRow, grouped by `name` and then sorted by `row`. A row that shares its name with no
            other must be left out. It is accepted, even if its own record has expired since an earlier attempt.
    """
    rows = chain.from_iterable(
        map(KeyRow, *(batch[name].to_pylist() for name in KeyRow._fields), strict=True) for batch in batches
    )
    refused = chain.from_iterable(
        _refused_of_key(of_key, are_sends, earlier) for _, of_key in groupby(rows, attrgetter("name"))
    )
    for part in batched(refused, _BATCH_ROWS, strict=False):
        yield pa.record_batch(list(zip(*part, strict=True)), schema=REFUSED)


def _refused_of_key(
    rows: Iterator[KeyRow], are_sends: bool, earlier: EarlierAttempt
) -> Iterator[tuple[int, str]]:
    holders, own_contents = set[Holder](), dict[int | None, int]()
    for each in rows:
        if each.row >= 0:
            break
        if each.row == OWN_RECORD:
            own_contents[each.content] = own_contents.get(each.content, 0) + 1
        elif each.state is not None:
            holder = Holder(each.content, State(each.state), each.timer_ms, is_stored=True)
            holders.add(holder._replace(is_open=bool(each.is_open), cancelled_ms=each.cancelled_ms))
    else:
        return
    numbered, described = tee(_described(chain([each], rows), own_contents, are_sends, earlier))
    verdicts = verdicts_on((request for _, request in described), list(holders))
    for (row, request), verdict in zip(numbered, verdicts, strict=True):
        if isinstance(request, Cancellation) or request.is_appended:
            continue
        if row < earlier.end_row and verdict is not Verdict.CONFLICT:
            yield row, Verdict.REPEAT.value  # an earlier append passed over it, even if its key is free now
        elif verdict is not Verdict.ACCEPTED:
            yield row, verdict.value


def _described(
    rows: Iterable[KeyRow], own_contents: dict[int | None, int], are_sends: bool, earlier: EarlierAttempt
) -> Iterator[tuple[int, Offer | Cancellation]]:
    """Describe input rows to the rule. Each of the put's own records belongs to the first free row with its content."""
    for each in rows:
        due_ms = each.due_ms
        if not each.cancels:
            is_appended = each.row < earlier.end_row and own_contents.get(each.content, 0) > 0
            if is_appended:
                own_contents[each.content] -= 1
            message = Holder(each.content, State.OPEN if each.is_half else State.COMMITTED, due_ms)
            yield each.row, Offer(message, are_sends, is_appended, each.sent_ms)
        elif each.by_key:
            slots = None if due_ms is None else range(due_ms, due_ms + WIDEST_SLOT_MS)
            yield each.row, Cancellation(slots, not earlier.has_cancelled, each.sent_ms)
        else:
            assert due_ms is not None, "a cancellation that is not by key names its slot"
            yield each.row, Cancellation(range(due_ms, due_ms + 1))
