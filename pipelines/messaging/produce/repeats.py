"""Apply the rule of unique topics to a put's input, and notice when the verdicts are out of date.

The counting pass brings the keys to the driver, and refuses a new input with more than MAX_KEY_BYTES. The verdicts hold
for one version of the log. Each append checks them against later versions, under its compare-and-swap.

No verdict is stored. A resumed put finds the rows that it has appended by their keys, and leaves out the others again.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.produce.cancellations import WIDEST_SLOT_MS
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.messaging.produce.unique_columns import content_of
from commitlake.pipelines.messaging.transaction.halves import settled_before_import
from commitlake.pipelines.messaging.unique.holders import (
    find_records,
    holders_among,
    is_any_key_appended,
    plain_body,
)
from commitlake.pipelines.messaging.unique.rule import (
    Cancellation,
    Holder,
    Offer,
    State,
    Verdict,
    verdicts_on,
)
from commitlake.pipelines.storage.log.count import CARRIED_ROW
from commitlake.pipelines.storage.log.offset_columns import input_row
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import Windows, unique_windows
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

_ANY_TIME = range(-(2**63), 2**63)


class KeysChangedError(Exception):
    """Another writer has used one of the input's keys, or changed a topic's window, since the put decided its rows."""


@dataclass(frozen=True)
class KeyCheck:
    """The state of the store in which a put's rows were decided.

    Attributes:
        windows: The windows of the input's unique topics.
        keys: The keys of the accepted rows; None if the input has none.
        append_seq: The last append of the log that the verdicts take into account.
        holder_offset: The offset of the newest record of an earlier message with one of the input's keys.
    """

    windows: Windows
    keys: pa.Table | None = None
    append_seq: int = -1
    holder_offset: int | None = None

    def expect_current(self, snapshot: Snapshot, topics: frozenset[str]) -> None:
        """Raise KeysChangedError if the verdicts may not hold in `snapshot`. The put appends to `topics`."""
        if not _agree(unique_windows(read_topics(snapshot)), self.windows, topics):
            raise KeysChangedError
        if not self.keys or self.append_seq == snapshot.transaction_version(COMMITLOG):
            return
        if is_any_key_appended(snapshot, self.keys, self.windows, self.append_seq):
            raise KeysChangedError


@dataclass(frozen=True)
class EarlierAttempt:
    """What a batch has already done.

    Attributes:
        append_ids: The ids of its appends.
        end_row: The input row that those have reached.
        has_cancelled: Whether its requests to cancel by key have been carried out.
    """

    append_ids: list[str]
    end_row: int
    has_cancelled: bool


def decide_rows(
    snapshot: Snapshot, counted: CountedInput, earlier: EarlierAttempt
) -> tuple[Mapping[int, Verdict], KeyCheck]:
    """Return the verdict on each input row that a unique topic refuses. Rows that `counted` has left out stay out."""
    unique, now_ms = counted.given.unique, counted.given.rules.now_ms
    windows = {topic: ms for topic, ms in unique.windows.items() if topic in counted.topics}
    if (keys := _input_keys(counted)) is None:
        return unique.refused, KeyCheck(windows)
    since_ms = None if earlier.append_ids else now_ms - max(windows.values())
    records = find_records(snapshot, keys, windows, since_ms)
    contested = _with_plain_bodies(counted, _contested(keys, records))
    is_own = pc.is_in(records["append_id"], pa.array(earlier.append_ids, pa.string()))
    own, others = records.filter(is_own), records.filter(pc.invert(is_own))
    holders = holders_among(snapshot, _without_ended_imports(snapshot, others), windows, now_ms)
    refused = dict(unique.refused)
    for name, rows in _rows_by_name(contested, own, unique.are_sends, earlier).items():
        for row, verdict in zip(rows, verdicts_on(rows.values(), holders.get(name, ())), strict=True):
            if verdict is not Verdict.ACCEPTED:
                refused[row] = verdict
    refused |= dict.fromkeys(
        _left_out_earlier(contested, own, earlier.end_row) - refused.keys(), Verdict.REPEAT
    )
    accepted = keys.filter(pc.invert(pc.is_in(keys[CARRIED_ROW], pa.array(list(refused), pa.int64()))))
    append_seq = snapshot.transaction_version(COMMITLOG)
    return refused, KeyCheck(windows, accepted, append_seq, pc.max(others["source_offset"]).as_py())


def with_current_windows(snapshot: Snapshot, counted: CountedInput) -> CountedInput:
    """Count the input again if one of its topics has become unique, or has another window than when it was counted."""
    given, current = counted.given, unique_windows(read_topics(snapshot))
    if _agree(current, given.unique.windows, counted.topics):
        return counted
    unique = replace(given.unique, windows=current, limits_keys=False)  # the put has begun
    return counted.counted_again(replace(given, unique=unique))


def _agree(windows: Windows, others: Windows, topics: frozenset[str]) -> bool:
    return all(windows.get(topic) == others.get(topic) for topic in topics)


def leaving_out(counted: CountedInput, refused: Mapping[int, Verdict]) -> CountedInput:
    """Count the input again without the refused rows, unless it is counted that way already."""
    given = counted.given
    if refused == given.unique.refused:
        return counted
    numbered = tuple(replace(split, carried=[]) for split in counted.splits)
    return counted.counted_again(
        replace(given, unique=replace(given.unique, refused=refused, splits=numbered))
    )


def _input_keys(counted: CountedInput) -> pa.Table | None:
    """Join the keys of the valid rows, in input order and with their row numbers in the whole input."""
    parts, first_row = [], 0
    for split in counted.splits:
        if split.carried:
            part = pa.Table.from_batches(split.carried)
            rows = part[CARRIED_ROW].to_numpy()
            part = part.set_column(part.schema.get_field_index(CARRIED_ROW), CARRIED_ROW, [rows + first_row])
            if split.rejected is not None:
                is_valid = np.searchsorted(split.rejected.ravel(), rows, side="right") % 2 == 0
                part = part.filter(pa.array(is_valid))
            parts.append(part)
        first_row += split.rows
    return pa.concat_tables(parts) if any(parts) else None


def _contested(keys: pa.Table, records: pa.Table) -> pa.Table:
    """Select the rows whose key another row or a record may have. The others are accepted without a closer look."""
    hashes = keys["name_hash"].to_numpy()
    ordered = np.sort(hashes)
    is_shared = pa.array(np.isin(hashes, ordered[1:][ordered[1:] == ordered[:-1]]))
    return keys.filter(pc.or_(is_shared, pc.is_in(keys["name"], records["name"].combine_chunks())))


def _with_plain_bodies(counted: CountedInput, contested: pa.Table) -> pa.Table:
    """Hash the bodies that the producer has compressed again. That needs Python workers, so the count leaves it out."""
    if not pc.any(contested["is_compressed"]).as_py():
        return contested
    body = plain_body(F.col("plain_body"), counted.given.rules.settings["maxUnpackedBytes"])
    numbered = counted.given.messages().withColumn("row", input_row(counted.splits))
    keyed = numbered.where(F.col("own_key").isNotNull()).fillna({"sys_flag": 0})
    hashes = keyed.select("row", content_of(counted.source, body).alias("content")).toArrow()
    contents = hashes["content"].take(pc.index_in(contested[CARRIED_ROW], hashes["row"].combine_chunks()))
    return contested.drop_columns("content").append_column("content", contents)


def _without_ended_imports(snapshot: Snapshot, records: pa.Table) -> pa.Table:
    """Drop the half messages whose transactions a broker had ended before the import, which left no claim."""
    halves = records.filter(pc.field("topic") == HALF_TOPIC).select(
        ["source_offset", "queue_offset", "append_id"]
    )
    if not halves or not has_imports(snapshot):
        return records
    ended = settled_before_import(
        snapshot, snapshot.store.spark.createDataFrame(halves.combine_chunks())
    ).toArrow()
    return records.filter(~pc.field("source_offset").isin(ended["source_offset"].combine_chunks()))


def _values(rows: pa.Table, *names: str) -> Iterator[tuple]:
    return zip(*(rows[name].to_pylist() for name in names), strict=True)


def _appended_rows(contested: pa.Table, own: pa.Table, end_row: int) -> set[int]:
    """Match each of the batch's own records with the first input row that has its key and content."""
    if not own:
        return set()
    unmatched, rows = Counter(_values(own, "name", "content")), set()
    for row, name, content, cancels in _values(contested, CARRIED_ROW, "name", "content", "cancels"):
        if row < end_row and not cancels and unmatched[name, content]:
            unmatched[name, content] -= 1
            rows.add(row)
    return rows


def _left_out_earlier(contested: pa.Table, own: pa.Table, end_row: int) -> set[int]:
    """Return the contested messages that the batch's appends have passed over, whose keys may have become free since."""
    passed = contested.filter(pc.field(CARRIED_ROW) < end_row)
    messages = {row for row, cancels in _values(passed, CARRIED_ROW, "cancels") if not cancels}
    return messages - _appended_rows(passed, own, end_row)


def _rows_by_name(
    contested: pa.Table, own: pa.Table, are_sends: bool, earlier: EarlierAttempt
) -> dict[str, dict[int, Offer | Cancellation]]:
    """Describe the contested rows to the rule, by name and row number."""
    appended = _appended_rows(contested, own, earlier.end_row)
    rows: dict[str, dict[int, Offer | Cancellation]] = defaultdict(dict)
    for row, name, content, is_half, cancels, by_key, due_ms in _values(
        contested, CARRIED_ROW, "name", "content", "is_half", "cancels", "by_key", "due_ms"
    ):
        if not cancels:
            message = Holder(content, State.OPEN if is_half else State.COMMITTED, due_ms)
            rows[name][row] = Offer(message, are_sends, row in appended)
        elif by_key:
            slots = _ANY_TIME if due_ms is None else range(due_ms, due_ms + WIDEST_SLOT_MS)
            rows[name][row] = Cancellation(slots, reaches_store=not earlier.has_cancelled)
        else:
            rows[name][row] = Cancellation(range(due_ms, due_ms + 1))
    return rows
