"""List the keys of groups with `fair_by` that are furthest behind or held."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain

from pyspark.sql import functions as F

from commitlake.pipelines.reading.query.holds import hold_end_ms
from commitlake.pipelines.reading.query.key_positions import fair_key, read_key_positions
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition, KeyPositions, ReadQueue
from commitlake.pipelines.storage.rocketmq.properties import stored_property
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.row_filter import one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

# Per group, this many of the keys that are furthest behind are listed, and this many of the held ones.
KEYS_LISTED = 10
ABSENT, GONE = "property absent", "erased or expired"


@dataclass(frozen=True)
class LaggingKey:
    """A key that is behind or held.

    Attributes:
        value: None if the key's messages lack the property, or if the value is not known. `remark` says which.
        behind: Its unfinished messages below the fronts of all queues. Of broadcasting clients, the largest count applies.
    """

    group: str
    property: str
    value: str | None
    behind: int
    held_until_ms: int | None
    remark: str | None


@dataclass(frozen=True)
class RankedKey:
    """A key's totals, and its positions in all queues."""

    behind: int
    held_until_ms: int | None
    positions: list[KeyPosition]


def lagging_keys(
    snapshot: Snapshot, groups: Iterable[str], now_ms: int, topic: str | None = None
) -> list[LaggingKey]:
    """List each group's keys, the furthest behind first. With a `topic`, only its messages and their retries count."""
    ranked = [
        (group, key)
        for group in groups
        for key in rank_keys(read_key_positions(snapshot, group), now_ms, topic)
    ]
    values = _values(snapshot, [each for _, key in ranked for each in key.positions]) if ranked else {}
    found = []
    for group, key in ranked:
        first = key.positions[0]
        value = values.get(first.key_hash)
        remark = GONE if first.key_hash not in values else ABSENT if value is None else None
        found.append(LaggingKey(group, first.rule.property, value, key.behind, key.held_until_ms, remark))
    return found


def rank_keys(
    queues: Mapping[ReadQueue, KeyPositions], now_ms: int, topic: str | None = None
) -> list[RankedKey]:
    """Sum a group's positions by key, and choose the keys to list."""
    by_key, counts = defaultdict[int, list[KeyPosition]](list), defaultdict[int, Counter[str]](Counter)
    for queue, positions in queues.items():
        for each in positions.keys:
            by_key[each.key_hash].append(each)
            if topic in (None, queue.topic, queue.origin):
                counts[each.key_hash][queue.client_id] += each.waiting + each.in_blocks
    keys = [
        RankedKey(
            max(counts[key].values()), hold_end_ms((each.held_until_ms or 0 for each in own), now_ms), own
        )
        for key, own in sorted(by_key.items())
        if key in counts
    ]
    keys = sorted((key for key in keys if key.behind or key.held_until_ms), key=lambda key: -key.behind)
    held = [key for key in keys if key.held_until_ms][:KEYS_LISTED]
    return keys[:KEYS_LISTED] + [key for key in held if key not in keys[:KEYS_LISTED]]


def _values(snapshot: Snapshot, keys: Collection[KeyPosition]) -> dict[int, str | None]:
    """Read the value of each hash from any of the keys' examples that still has its content."""
    examples = one_of("physical_offset", {each.example_offset for each in keys} - {None})
    pairs = (
        F.struct(fair_key(name), stored_property(name)) for name in {each.rule.property for each in keys}
    )
    rows = snapshot.read_to_summarize(COMMITLOG, examples).where(has_content()).select(*pairs)
    return dict(chain.from_iterable(rows.collect()))
