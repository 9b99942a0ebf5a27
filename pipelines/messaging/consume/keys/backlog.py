"""Decide which messages of a queue a group with `fair_by` reads next, and track them until they are finished.

A survey moves the front. Each key gets its share of the surveyed messages, which become pending. A key that has more stays
behind in a range, from which later surveys take its next share.
"""

import math
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from commitlake.pipelines.messaging.consume.keys.turns import NO_KEYS, ByKey, ranks_in_runs
from commitlake.pipelines.storage.encodings.key_positions import KeyPosition, KeyPositions, KeyRule, in_order
from commitlake.pipelines.storage.encodings.offset_blocks import to_blocks

# A surveyed message. `source` is its key under the rule of the range that it comes from.
ENTRY = np.dtype([(name, np.int64) for name in ("offset", "key", "source", "physical_offset", "size_bytes")])
NO_ENTRIES = np.empty(0, ENTRY)
# The most keys of a queue that may lag. The front waits at the first message of a further one.
MAX_LAGGING_KEYS = 2_000
# A key's share is this many messages, or fewer among many keys, plus what it has finished in about the last half minute.
_SHARE, _FEWEST_CALLS = 200, 8
_MEMORY_SECONDS, _MEMORY_FACTOR = 10.0, 3
# The entries that a survey covers at first, and how fast that grows while it finds too little.
_FIRST_ENTRIES, _GROWTH = 8_000, 8
# A survey covers this many times the entries that it expects to need.
_MARGIN = 1.2
# Spark counts the new messages of a key that is this far behind, instead of returning them.
_COUNTED_FROM = 1_000
# The number of keys that are stored only because they have the most pending messages, and how many each must have.
_LISTED_KEYS, _LISTED_FROM = 10, 10
_UNFETCHED, _FETCHED, _FINISHED = range(3)


@dataclass(frozen=True)
class Capacity:
    """How much one queue may have pending.

    Attributes:
        keys: The keys that neither lag nor are held.
        messages: The sum of the shares that keys get for their speed.
        call_size: The messages of one call.
    """

    keys: int
    messages: int
    call_size: int = 1


@dataclass(frozen=True)
class Request:
    """The messages that a survey must return: those in [front, to), in the `windows`, and at the offsets `listed`.

    Attributes:
        windows: The first part of some keys' ranges.
        counted: The keys whose messages in [front, to) are only counted.
    """

    front: int
    to: int
    windows: Sequence[KeyPosition]
    listed: np.ndarray
    counted: Sequence[int] = ()

    @property
    def spans(self) -> list[tuple[int, int]]:
        """Half-open ranges of queue offsets that cover the messages. They may overlap."""
        near = np.split(self.listed, np.flatnonzero(np.diff(self.listed) > _FIRST_ENTRIES) + 1)
        spans = [(self.front, self.to), *((each.next_offset, each.end_offset) for each in self.windows)]
        spans += [(int(each[0]), int(each[-1]) + 1) for each in near if len(each)]
        return [(start, end) for start, end in spans if start < end]

    @property
    def most_rows(self) -> int:
        """An upper bound on the number of messages, except for the `listed` ones."""
        in_windows = (min(each.waiting, each.end_offset - each.next_offset) for each in self.windows)
        return self.to - self.front + sum(in_windows)


class KeyedBacklog:
    """The unfinished messages of one queue. It is not thread-safe.

    Attributes:
        settled: The positions that were last passed on to be committed.
        holds: The end of each hold that a message of this queue has caused, by key.
    """

    def __init__(self, positions: KeyPositions, rule: KeyRule) -> None:
        self.settled = positions
        self.front = positions.front
        self.holds = {each.key_hash: each.held_until_ms for each in positions.keys if each.held_until_ms}
        self.has_changed = self.has_new_hold = False
        self._rule = rule
        # The ranges of each key that lags, oldest first.
        self._ranges: dict[int, list[KeyPosition]] = {}
        for each in positions.ranges:
            own = each._replace(is_open=each.is_open and each.rule == rule, in_blocks=0, held_until_ms=None)
            self._ranges.setdefault(each.key_hash, []).append(own)
        # Pending offsets whose entries must be surveyed again.
        self._listed = positions.listed
        # The other pending messages by offset, with their states and their number per source.
        self._entries, self._states, self._pending = NO_ENTRIES, np.empty(0, np.int8), ByKey()
        self._finished: list[np.ndarray] = []
        self._speeds, self._learned_at = ByKey(), time.monotonic()
        self._base_share = _SHARE
        self._added_at = -math.inf
        # The messages that were fetched under an earlier filter.
        self._unchecked = NO_KEYS
        # A limit on the length of the next survey, and the entries that the last one has passed per new key.
        self._ahead, self._per_key = math.inf, 1.0
        # By key, the messages that the last survey was to find, and the factor by which the next must look further.
        self._wanted: dict[int, float] = {}
        self._reach: dict[int, int] = {}
        # The key at the front, if that waits because too many lag.
        self._awaited: int | None = None

    @property
    def lowest(self) -> int:
        """The first unfinished offset."""
        pending = self._entries["offset"][self._states != _FINISHED]
        firsts = (own[0].next_offset for own in self._ranges.values())
        return min([self.front, *self._listed[:1].tolist(), *pending[:1].tolist(), *firsts])

    @property
    def lagging_keys(self) -> np.ndarray:
        return np.fromiter(self._ranges, np.int64, len(self._ranges))

    @property
    def has_listed(self) -> bool:
        """Whether the keys of some pending messages are not known yet."""
        return bool(len(self._listed))

    def adopt(self, rule: KeyRule) -> None:
        """Apply a new filter from the front on, and check the unfetched messages against it."""
        if rule != self._rule:
            self._rule = rule
            for own in self._ranges.values():
                own[-1] = own[-1]._replace(is_open=False)
            self._unchecked = self._entries["offset"][self._states != _FINISHED]
            self._list_unchecked()

    def room(self, held: Collection[int], capacity: Capacity) -> int:
        """Return how many further keys the front may admit."""
        awaited = self._awaited
        if awaited is not None and len(self._ranges) >= MAX_LAGGING_KEYS and not self._low([awaited], 0.5):
            return 0
        aside = np.fromiter({*self._ranges, *held}, np.int64)
        free = min(int(np.count_nonzero(self._pending.of(aside))), MAX_LAGGING_KEYS)
        return max(capacity.keys - int(np.count_nonzero(self._pending.values)) + free, 0)

    def is_front_due(self, end: int, held: Collection[int], capacity: Capacity) -> bool:
        """Return whether the front can advance far enough to be worth a query."""
        return self.front < end and self.room(held, capacity) >= min(end - self.front, -(-capacity.keys // 2))

    def is_behind_due(self, end: int, held: Collection[int]) -> bool:
        """Return whether messages below the front need a survey."""
        return bool((self._listed[:1] < end).any() or self._low(self._ready(end, held), 0.5))

    def has_more(self, end: int, held: Collection[int], capacity: Capacity, seconds: float) -> bool:
        """Return whether a survey is due, or one within some seconds has left messages that no hold delays."""
        if self.is_behind_due(end, held) or self.is_front_due(end, held, capacity):
            return True
        if time.monotonic() - self._added_at >= seconds:
            return False
        pending = self._entries["key"][self._states != _FINISHED]
        return bool(self.front < end or self._ready(end, held)) and not np.isin(pending, list(held)).all()

    def request(self, end: int, held: Collection[int], capacity: Capacity, scale: float = 1) -> Request:
        """Plan a survey below the offset `end`. A `scale` below 1 shortens it."""
        self._learn(capacity)
        windows = []
        self._wanted = self._low(self._ready(end, held), 0.75)
        for key, wanted in self._wanted.items():
            own = self._ranges[key][0]
            spacing = (own.end_offset - own.next_offset) / max(own.waiting, 1)
            length = math.ceil((_MARGIN * wanted + _FEWEST_CALLS) * spacing * self._reach.get(key, 1) * scale)
            windows.append(
                own._replace(end_offset=min(own.end_offset, own.next_offset + max(length, 1), end))
            )
        room = self.room(held, capacity)
        ahead = (
            math.ceil(min(self._ahead, max(_MARGIN * room * self._per_key, _FIRST_ENTRIES)) * scale)
            if room
            else 0
        )
        to = max(min(self.front + ahead, end), self.front)
        heavy = (
            own[-1] for own in self._ranges.values() if own[-1].is_open and own[-1].waiting >= _COUNTED_FROM
        )
        counted = [each.key_hash for each in heavy] if to - self.front > _FIRST_ENTRIES else []
        return Request(self.front, to, windows, self._listed[self._listed < end], counted)

    def admit(
        self,
        request: Request,
        entries: np.ndarray,
        held: Collection[int],
        capacity: Capacity,
        skipped: np.ndarray = NO_KEYS,
    ) -> None:
        """Apply a survey's entries, which are sorted by offset. The messages at `skipped`, below the front, need no call."""
        if not request.windows:  # their lengths follow from the shares as they were
            self._learn(capacity)
        keys = np.sort(np.concatenate([self._pending.keys, self.lagging_keys, entries["source"]]))
        keys = keys[ranks_in_runs(keys) == 0]
        fair = min(capacity.keys // max(len(keys), 1), _SHARE)
        fewest = min(
            _FEWEST_CALLS * capacity.call_size, max(capacity.messages // max(len(keys), 1), _FEWEST_CALLS)
        )
        self._base_share = max(fair, fewest)
        behind, ahead = np.split(entries, [np.searchsorted(entries["offset"], request.front)])
        is_listed, is_skipped = np.isin(behind["offset"], request.listed), np.isin(behind["offset"], skipped)
        self._listed = np.setdiff1d(self._listed, request.listed, assume_unique=True)
        self._add(behind[is_listed & ~is_skipped])
        if request.windows:
            self._admit_windows(request, behind[~is_listed], is_skipped[~is_listed])
        if request.front < request.to:
            self._admit_ahead(request, ahead, self.room(held, capacity))
        self.has_changed = True

    def add_counted(self, counts: Mapping[int, int]) -> None:
        """Add how many messages the `counted` keys have between the last survey's front and the new one."""
        for key, count in counts.items():
            own = self._ranges[key]
            own[-1] = own[-1]._replace(waiting=own[-1].waiting + count)

    def unfetched(self, end: int, held: Collection[int]) -> np.ndarray:
        """Return the pending entries below an offset that may be fetched."""
        entries = self._entries[self._states == _UNFETCHED]
        return entries[(entries["offset"] < end) & ~np.isin(entries["key"], list(held))]

    def within_bytes(self, entries: np.ndarray, limit: float, part: float) -> np.ndarray:
        """Select each key's first entries until its fetched ones reach a size, if they have at most a part of it now."""
        fetched = self._entries[self._states == _FETCHED]
        if fetched["size_bytes"].sum() + entries["size_bytes"].sum() <= limit * part:
            return entries
        used = ByKey.reducing(np.add, fetched["key"], fetched["size_bytes"]).of(entries["key"])
        before = _sums_by(entries["key"], entries["size_bytes"]) - entries["size_bytes"]
        return entries[(used <= limit * part) & (used + before < limit)]

    def entries_at(self, offsets: np.ndarray) -> np.ndarray:
        return self._entries[self._places(offsets)]

    def mark(self, offsets: np.ndarray, is_fetched: bool) -> None:
        """Note that a buffer has got or dropped some pending messages."""
        self._states[self._places(offsets)] = _FETCHED if is_fetched else _UNFETCHED
        if len(self._unchecked):
            self._list_unchecked()

    def finish(self, offsets: np.ndarray) -> None:
        """Note that some pending messages need no further call."""
        places = self._places(offsets)
        sources = self._entries["source"][places]
        self._states[places] = _FINISHED
        np.subtract.at(self._pending.values, np.searchsorted(self._pending.keys, sources), 1)
        self._finished.append(sources)
        self.has_changed |= bool(len(offsets))

    def hold(self, offsets: np.ndarray, until_ms: Sequence[int]) -> None:
        """Hold the keys of some pending messages, each until its time."""
        for key, each in zip(self.entries_at(offsets)["key"].tolist(), until_ms, strict=True):
            self.holds[key] = max(each, self.holds.get(key, each))
        self._unchecked = np.setdiff1d(self._unchecked, offsets)  # `positions` needs their keys
        self.mark(offsets, is_fetched=False)
        if len(offsets):
            self.has_changed = self.has_new_hold = True

    def positions(self, now_ms: int) -> KeyPositions:
        """Return the state to store, and forget the holds that have ended."""
        self.holds = {key: until_ms for key, until_ms in self.holds.items() if until_ms > now_ms}
        entries = self._entries[self._states != _FINISHED]
        keys, firsts, counts = np.unique(entries["key"], return_index=True, return_counts=True)
        most = np.argsort(-counts, kind="stable")[:_LISTED_KEYS]
        is_named = np.isin(keys, [*self._ranges, *self.holds, *keys[most[counts[most] >= _LISTED_FROM]]])
        # The keys of listed messages are not known yet.
        earlier = self.settled.keys if len(self._listed) else ()
        rows = {each.key_hash: [each] for each in earlier if each.is_empty} | self._ranges
        for key, example, count in zip(
            *(each[is_named].tolist() for each in (keys, entries["physical_offset"][firsts], counts)),
            strict=True,
        ):
            first, *others = self._ranges.get(
                key, [KeyPosition(key, self._rule, 0, 0, example_offset=example)]
            )
            rows[key] = [first._replace(in_blocks=count), *others]
        stored = (
            each._replace(held_until_ms=self.holds.get(key)) for key, own in rows.items() for each in own
        )
        listed = np.sort(np.concatenate([self._listed, entries["offset"]]))
        self.has_changed = self.has_new_hold = False
        return KeyPositions(self.front, in_order(stored), tuple(to_blocks(listed)))

    def _list_unchecked(self) -> None:
        """List the unchecked messages that no buffer holds, so that the next survey checks them."""
        offsets = self._entries["offset"]
        is_unchecked = np.isin(offsets, self._unchecked)
        is_listed = is_unchecked & (self._states == _UNFETCHED)
        self._listed = np.union1d(self._listed, offsets[is_listed])
        self._unchecked = offsets[is_unchecked & (self._states == _FETCHED)]
        self._states[is_listed] = _FINISHED
        self._add(NO_ENTRIES)

    def _admit_windows(self, request: Request, entries: np.ndarray, is_skipped: np.ndarray) -> None:
        fits = self._fits(entries["source"], ~is_skipped)
        sources, ones = entries["source"], np.ones(len(entries), np.int64)
        passed = ByKey.reducing(np.add, sources[fits], ones[fits])
        # One more than the offset, because 0 stands for none.
        stops = ByKey.reducing(np.minimum, sources[~fits], entries["offset"][~fits] + 1)
        keys = np.array([each.key_hash for each in request.windows], np.int64)
        self._add(entries[fits & ~is_skipped])
        found = Counter(sources[~is_skipped].tolist())
        for window, count, stop in zip(
            request.windows, passed.of(keys).tolist(), stops.of(keys).tolist(), strict=True
        ):
            key = window.key_hash
            own, reach = self._ranges[key], self._reach.pop(key, 1)
            own[0] = own[0]._replace(
                next_offset=stop - 1 if stop else window.end_offset, waiting=max(own[0].waiting - count, 0)
            )
            if own[0].is_empty:
                # The survey has left out a counted key's new messages, so its range must go on.
                if not (len(own) == 1 and key in request.counted):
                    del own[0]
            elif not stop and 2 * found[key] < self._wanted[key]:
                self._reach[key] = min(reach * _GROWTH, 2**40)
            if not own:
                del self._ranges[key]

    def _admit_ahead(self, request: Request, entries: np.ndarray, room: int) -> None:
        keys, offsets = entries["key"], entries["offset"]
        lags = np.isin(keys, self.lagging_keys)
        fits = ~lags & self._fits(keys, np.ones(len(keys), bool))
        newcomers = _firsts(keys, fits & (self._pending.of(keys) == 0))
        stragglers = _firsts(keys, ~fits & ~lags)
        spare = max(MAX_LAGGING_KEYS - len(self._ranges), 0)
        count = int(min([len(keys), *newcomers[room : room + 1], *stragglers[spare : spare + 1]]))
        self._awaited = int(keys[count]) if count in stragglers[spare : spare + 1] else None
        self.front = int(offsets[count]) if count < len(keys) else request.to
        passed = self.front - request.front
        self._ahead = max(passed * _GROWTH, _FIRST_ENTRIES)
        self._per_key = passed / max(int(np.searchsorted(newcomers, count)), 1)
        entries, fits = entries[:count], fits[:count]
        self._add(entries[fits])
        left = entries[~fits][np.argsort(entries["key"][~fits], kind="stable")]
        _, firsts, counts = np.unique(left["key"], return_index=True, return_counts=True)
        for first, last, number in zip(left[firsts], left[firsts + counts - 1], counts.tolist(), strict=True):
            key, start = int(first["key"]), int(first["offset"])
            own = self._ranges.setdefault(key, [])
            if not (own and own[-1].is_open):
                own.append(KeyPosition(key, self._rule, start, start))
            own[-1] = own[-1]._replace(
                end_offset=int(last["offset"]) + 1,
                waiting=own[-1].waiting + number,
                example_offset=int(last["physical_offset"]),
            )
        for key in request.counted:
            own = self._ranges[key]
            own[-1] = own[-1]._replace(end_offset=self.front)
            if own[-1].is_empty:
                del self._ranges[key]

    def _fits(self, sources: np.ndarray, counts: np.ndarray) -> np.ndarray:
        """Return which entries precede the first one that exceeds its source's share. Only some of them count."""
        return np.asarray(
            _sums_by(sources, counts) <= np.maximum(self._shares(sources) - self._pending.of(sources), 0)
        )

    def _shares(self, sources: np.ndarray) -> np.ndarray:
        return np.asarray(self._base_share + _MEMORY_FACTOR * self._speeds.of(sources))

    def _ready(self, end: int, held: Collection[int]) -> list[int]:
        return [key for key, own in self._ranges.items() if own[0].next_offset < end and key not in held]

    def _low(self, keys: Sequence[int], part: float) -> dict[int, float]:
        """Return what is missing of their shares, for those keys that have at most this part of it."""
        array = np.array(keys, np.int64)
        shares, pending = self._shares(array), self._pending.of(array)
        is_low = pending <= part * shares
        return dict(zip(array[is_low].tolist(), (shares - pending)[is_low].tolist(), strict=True))

    def _learn(self, capacity: Capacity) -> None:
        now, finished = time.monotonic(), np.concatenate([NO_KEYS, *self._finished])
        kept = math.exp((self._learned_at - now) / _MEMORY_SECONDS)
        speeds = ByKey(self._speeds.keys, self._speeds.values * kept).combined(
            np.add, finished, np.ones(len(finished))
        )
        speeds = speeds.where(speeds.values > 1)
        scale = min(capacity.messages / max(_MEMORY_FACTOR * speeds.values.sum(), 1), 1)
        self._speeds, self._learned_at, self._finished = ByKey(speeds.keys, speeds.values * scale), now, []

    def _add(self, new: np.ndarray) -> None:
        """Add pending entries, and forget the finished ones."""
        is_kept = self._states != _FINISHED
        if not len(new) and is_kept.all():
            return
        self._added_at = time.monotonic() if len(new) else self._added_at
        entries = np.concatenate([self._entries[is_kept], new])
        states = np.concatenate([self._states[is_kept], np.full(len(new), _UNFETCHED, np.int8)])
        order = np.argsort(entries["offset"], kind="stable")
        self._entries, self._states = entries[order], states[order]
        self._pending = ByKey(*np.unique(entries["source"], return_counts=True))

    def _places(self, offsets: np.ndarray) -> np.ndarray:
        return np.searchsorted(self._entries["offset"], offsets)


def _sums_by(keys: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Return the sum of each value and the earlier ones of its key."""
    order, found = np.argsort(keys, kind="stable"), np.empty(len(keys), np.int64)
    sums = np.concatenate([[0], np.cumsum(values[order])])
    found[order] = sums[1:] - sums[np.arange(len(order)) - ranks_in_runs(keys[order])]
    return found


def _firsts(keys: np.ndarray, is_chosen: np.ndarray) -> np.ndarray:
    """Return the index of each key's first chosen element, in ascending order."""
    chosen = np.flatnonzero(is_chosen)
    return np.sort(chosen[np.unique(keys[chosen], return_index=True)[1]])
