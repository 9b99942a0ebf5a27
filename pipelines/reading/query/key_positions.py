"""Read the positions of groups with `fair_by`, and tell in Spark which messages they have left behind."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import numpy as np
from pyspark.sql import Column, Row
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import number_at, search
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition, KeyPositions, KeyRule, ReadQueue
from commitlake.pipelines.storage.encodings.retry_positions import retry_positions
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import CONSUMER_OFFSETS, KEY_POSITIONS

# Builds the condition that a rule's filter selects a log row.
type Selects = Callable[[KeyRule], Column]


def fair_key(name: str, properties: str = "properties") -> Column:
    """Return the `key_hash` of a log row. Rows that lack the property share one."""
    return F.xxhash64(F.lit(name), property_value(F.col(properties), name))


def read_key_positions(snapshot: Snapshot, group: str) -> Mapping[ReadQueue, KeyPositions]:
    """Read the positions of those queues of a group in which it has read beyond its ordinary offset."""
    tables = (CONSUMER_OFFSETS, KEY_POSITIONS)
    if snapshot.is_empty(KEY_POSITIONS):
        return {}
    return snapshot.cached(f"key positions of {group}", tables, partial(_read, snapshot, group))


def _read(snapshot: Snapshot, group: str) -> dict[ReadQueue, KeyPositions]:
    rows: dict[tuple[ReadQueue, int], list[Row]] = {}
    for row in snapshot.rows(KEY_POSITIONS, group=group):
        rows.setdefault((ReadQueue.of(row), row.generation), []).append(row)
    offsets = snapshot.rows(CONSUMER_OFFSETS, group=group) if rows else ()
    committed = {(row.topic, row.queue_id, row.client_id): row for row in offsets}
    retries, found = retry_positions(offsets), {}
    for (queue, generation), own in rows.items():
        if (offset := committed.get(queue[:3])) is not None and (offset.generation or 0) == generation:
            start = retries[queue.queue].of(queue.origin) if queue.origin else offset.next_offset
            if start < own[0].front:
                found[queue] = KeyPositions.of_rows(own).within(start, own[0].front)
    return found


def is_unfinished(positions: Sequence[KeyPositions], index: Column, selects: Selects | None = None) -> Column:
    """Build the condition that a log row at or above its queue's ordinary offset is unfinished.

    Args:
        index: The index of the row's queue in `positions`.
        selects: Without it, a key's range also has the messages that its filter leaves out.
    """
    fronts = np.array([each.front for each in positions], np.int64)
    ranges = ((number, each) for number, own in enumerate(positions) for each in own.ranges)
    return (
        (F.col("queue_offset") >= number_at(fronts, index))
        | is_listed([each.listed for each in positions], index)
        | is_in_ranges(ranges, index, selects)
    )


def is_listed(offsets: Sequence[np.ndarray], index: Column) -> Column:
    """Build the condition that a log row's queue offset is in the array at its `index`."""
    width = len(offsets)
    numbers = np.sort(np.concatenate([each * width + number for number, each in enumerate(offsets)]))
    return search(numbers, F.col("queue_offset") * width + index) >= 0 if len(numbers) else F.lit(False)


def is_in_ranges(
    ranges: Iterable[tuple[int, KeyPosition]],
    index: Column,
    selects: Selects | None = None,
    key_of: Callable[[str], Column] = fair_key,
) -> Column:
    """Build the condition that a log row is in one of some keys' ranges, each given with the `index` of its queue.

    Args:
        key_of: Returns `fair_key` for a property, perhaps from a column that has it already.
    """
    # One search per rule is enough, unless a key has several ranges under it.
    searches: dict[tuple[KeyRule, int], list[tuple[int, int, int]]] = {}
    seen = Counter[tuple[KeyRule, int]]()
    for number, each in ranges:
        name = each.rule, each.key_hash ^ number
        searches.setdefault((each.rule, seen[name]), []).append((name[1], each.next_offset, each.end_offset))
        seen[name] += 1
    condition, offset = F.lit(False), F.col("queue_offset")
    for (rule, _), rows in searches.items():
        names, starts, ends = np.array(sorted(rows), np.int64).T
        found = search(names, key_of(rule.property).bitwiseXOR(index.cast("long")))
        is_inside = (offset >= number_at(starts, found)) & (offset < number_at(ends, found))
        condition |= F.coalesce(is_inside if selects is None else is_inside & selects(rule), F.lit(False))
    return condition
