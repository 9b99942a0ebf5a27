"""A plain model of a group whose keys take turns: a set of unfinished records, and the holds of keys.

It has no ranges, blocks or shares. A run may choose its calls and how far it looks ahead, so the model does not predict
them. It checks that each is allowed, and that none is missing.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

PLAIN, URGENT, RETRY = "T", "P", ("%RETRY%g", 0)
# In URGENT, a queue's number is its priority.
QUEUES = [(PLAIN, 0), (PLAIN, 1), (URGENT, 0), (URGENT, 1), (URGENT, 2)]
HOLD_MS, BACKOFF_MS, MOST_RETRIES = 120_000, 45_000, 2
SUCCEEDS, FAILS, BUSY = "succeeds", "fails", "busy"
# The states that a cancellation replaces.
OPEN = ("scheduled", "waiting", "retrying", "dead_lettered")

type Queue = tuple[str, int]
type Place = tuple[Queue, int]


@dataclass(frozen=True)
class Record:
    """A message, or its retry after `times` attempts. The body identifies the message."""

    body: str
    home: Queue
    tenant: str | None
    tag: str
    times: int = 0

    @property
    def queue(self) -> Queue:
        return RETRY if self.times else self.home

    def key(self, fair_by: str | None) -> tuple[str | None, str | None]:
        """Without `fair_by`, all messages have one key."""
        return fair_by, {"tenant": self.tenant, "TAGS": self.tag, None: None}[fair_by]


@dataclass(frozen=True)
class Run:
    topic: str
    fair_by: str | None
    in_tasks: bool
    limit: int | None = None
    threads: int = 1
    is_killed: bool = False


@dataclass(frozen=True)
class Hold:
    """A `RetryLater` for the record at `place`.

    Attributes:
        is_certain: False once the store may have forgotten it: after a kill, under another `fair_by`, or when the record
            needs no call any more.
    """

    key: tuple[str | None, str | None]
    place: Place
    until_ms: int
    is_certain: bool


@dataclass(frozen=True)
class Stored:
    """The group's progress, as a store records it.

    Attributes:
        fronts: Of the QUEUES. They decide which filter applies to a message.
        skips: The reasons that were recorded since the last look.
    """

    offsets: Mapping[Queue, int]
    fronts: Mapping[Queue, int]
    skips: Mapping[Place, str]


@dataclass
class KeysModel:
    """One group with two topics.

    Attributes:
        parked: The delayed messages and retries, with their due times.
        tags: Each topic's filter. None selects all.
        unfinished: The records that the group has yet to call or pass.
        behind: Those below their queue's front. A filter has selected them, so only a recorded skip can leave them out.
        repeatable: The records whose success a killed run may not have stored.
        uncounted: The records that need no call, but may count as lag until the group passes them.
        outcomes: The state in which the group last finished each record. `jumped` has it if a reset passed the record.
        vague: The records whose state a kill has left open.
        rules: The values of `fair_by` since each topic last had no key that lagged.
    """

    now_ms: int
    queues: dict[Queue, list[Record]] = field(default_factory=lambda: {each: [] for each in (*QUEUES, RETRY)})
    parked: list[tuple[int, Record]] = field(default_factory=list)
    tags: dict[str, Sequence[str] | None] = field(default_factory=lambda: {PLAIN: None, URGENT: None})
    unfinished: set[Place] = field(default_factory=set)
    behind: set[Place] = field(default_factory=set)
    repeatable: set[Place] = field(default_factory=set)
    uncounted: set[Place] = field(default_factory=set)
    outcomes: dict[Place, str] = field(default_factory=dict)
    jumped: dict[Place, str] = field(default_factory=dict)
    vague: set[Place] = field(default_factory=set)
    holds: list[Hold] = field(default_factory=list)
    cancelled: set[str] = field(default_factory=set)
    dead: set[str] = field(default_factory=set)
    rules: dict[str, set[str | None]] = field(default_factory=lambda: {PLAIN: set(), URGENT: set()})

    def at(self, place: Place) -> Record:
        return self.queues[place[0]][place[1]]

    def put(self, record: Record, delay_ms: int = 0) -> None:
        self.parked.append((self.now_ms + delay_ms, record))

    @property
    def due(self) -> list[Record]:
        return [record for due_ms, record in self.parked if due_ms <= self.now_ms]

    def arrive(self, appended: Iterable[tuple[Place, str, int]]) -> None:
        """Follow a cycle, given the place, body and attempts of its new records. It may leave out the cancelled ones."""
        for place, body, times in sorted(appended):
            matching = [each for each in self.parked if (each[1].body, each[1].times) == (body, times)]
            assert matching, f"{body} was appended again at {place}"
            self.parked.remove(first := min(matching, key=lambda each: each[0]))
            due_ms, record = first
            assert (place, due_ms <= self.now_ms) == ((record.queue, len(self.queues[record.queue])), True)
            self.queues[record.queue].append(record)
            self.unfinished.add(place)
        assert [each for each in self.due if each.body not in self.cancelled] == []

    def subscribe(self, topic: str, tags: Sequence[str] | None) -> None:
        self.tags[topic] = tags
        self._doubt_holds()

    def cancel(self, bodies: Iterable[str]) -> int:
        """Cancel the messages that could still be called, and return their number."""
        states = self.states()
        chosen = {body for body in bodies if states[body] in OPEN}
        self.cancelled |= chosen
        self._doubt_holds()
        return len(chosen)

    def reset(self, queue: Queue, offset: int) -> None:
        own = {(queue, each) for each in range(len(self.queues[queue]))}
        for place in own & self.unfinished:
            self.jumped[place] = "filtered_out" if self._is_rejected(place) else "skipped"
        self.unfinished = (self.unfinished - own) | {place for place in own if place[1] >= offset}
        self.behind -= own
        self.repeatable -= own
        self.uncounted -= own
        self.holds = [each for each in self.holds if each.place[0] != queue]

    def expire(self, retained: set[Place], waits: bool) -> None:
        """Follow a retention that has left these records. Unless it `waits` for the group, it deletes unfinished ones."""
        lost = self.unfinished - retained
        assert not (waits and lost), f"retention has deleted {sorted(lost)}"
        self.unfinished -= lost
        self.uncounted |= lost | (self.repeatable - retained)
        self.repeatable &= retained
        self._doubt_holds()

    def poll(self, run: Run, calls: Sequence[tuple[Place, str]], sent_back: set[Place]) -> bool:
        """Check and apply a poll's calls, each with the listener's answer. Return whether it had to read all it could."""
        self.rules[run.topic].add(run.fair_by)
        self.holds = [
            each if each.key[0] in (None, run.fair_by) else replace(each, is_certain=False)
            for each in self.holds
            if each.until_ms > self.now_ms
        ]
        unsettled = {self.at(each).key(run.fair_by) for each in self._needless(run.topic)}
        earlier_holds = list(self.holds)
        for place, answer in calls:
            # Other threads and tasks continue after a RetryLater, and a key's queues can be in several tasks.
            is_serial = run.threads == 1 and run.fair_by is not None
            known = [
                each for each in self.holds if is_serial and (not run.in_tasks or each.place[0] == place[0])
            ]
            self._expect_allowed(run, place, [*earlier_holds, *known])
            self._apply(run, place, answer, place in sent_back)
        assert sent_back <= {place for place, answer in calls if answer == FAILS}
        called = [place for place, _ in calls]
        assert run.limit is None or len(called) <= run.limit
        if run.is_killed:
            return False
        is_complete = run.limit is None or (len(called) < run.limit and self.holds == earlier_holds)
        waiting = [each for each in self._readable(run, self.unfinished) if self._needs_call(each)]
        assert not (is_complete and waiting), f"no call for {self._described(waiting)}"
        # Messages that are left out can use up a key's turn.
        waiting = [each for each in waiting if self.at(each).key(run.fair_by) not in unsettled]
        if run.threads == 1 and len(self.rules[run.topic]) == 1:
            self._expect_turns(run, called, waiting)
        return is_complete

    def end(self, run: Run, is_complete: bool, stored: Stored) -> None:
        """Apply the records that a run has passed without a call."""
        for place, reason in stored.skips.items():
            applies = {
                "cancelled": self.at(place).body in self.cancelled,
                "filtered": self._is_rejected(place),
            }
            assert applies[reason], f"{self._described([place])} was skipped as {reason}"
            assert place in self.unfinished | self.repeatable | self.uncounted, f"{place} was skipped again"
            self._finish(place, "cancelled" if reason == "cancelled" else "filtered_out")
            self.uncounted.add(place)  # a skip can be recorded before the group reaches it
        for place in [each for each in self._of(run.topic, self.unfinished) if self._is_rejected(each)]:
            if place[1] < stored.fronts[place[0]] and place not in self.behind:
                self._finish(place, "filtered_out")
        passed = {
            each for each in self.repeatable | self.uncounted if each[1] < stored.offsets.get(each[0], 0)
        }
        if is_complete:
            left = self._readable(run, self.unfinished)
            assert left == [], f"{self._described(left)} were not passed"
            passed.update(self._readable(run, self.repeatable | self.uncounted))
        self.vague -= passed & self.repeatable
        self.repeatable -= passed
        self.uncounted -= passed
        self.behind = {
            each for each in self.unfinished if each[0] != RETRY and each[1] < stored.fronts[each[0]]
        }
        if not self._of(run.topic, self.unfinished | self.repeatable | self.uncounted):
            self.rules[run.topic].clear()

    def expect_offsets(self, offsets: Mapping[Queue, int]) -> None:
        """No offset has passed an unfinished record, and that of a finished queue is at its end."""
        for queue, records in self.queues.items():
            offset = offsets.get(queue, 0)
            passed = [each for each in self.unfinished if each[0] == queue and each[1] < offset]
            assert passed == [], f"the offset {offset} has passed {self._described(passed)}"
            assert self.lag(queue)[-1] or offset == len(records), f"{queue} is finished, but at {offset}"

    def lag(self, queue: Queue) -> range:
        """Return the possible values. There is one, unless some records are `repeatable` or `uncounted`."""
        least, doubtful = (
            sum(each[0] == queue for each in places)
            for places in (self.unfinished, self.repeatable | self.uncounted)
        )
        return range(least, least + doubtful + 1)

    def states(self) -> dict[str, str | None]:
        """Return each message's state in the view, or None if a kill has left it open."""
        found: dict[str, str | None] = {}
        for queue, records in self.queues.items():  # the retries come last
            found |= {each.body: self._state((queue, offset)) for offset, each in enumerate(records)}
        found |= {each.body: "retrying" if each.times else "scheduled" for _, each in self.parked}
        found |= dict.fromkeys(self.dead, "dead_lettered")
        return found | {body: "cancelled" for body in self.cancelled if found[body] in OPEN}

    def _state(self, place: Place) -> str | None:
        if place in self.unfinished:
            return (
                "retrying" if place[0] == RETRY else "filtered_out" if self._is_rejected(place) else "waiting"
            )
        return None if place in self.vague else self.outcomes.get(place, self.jumped.get(place))

    def _expect_allowed(self, run: Run, place: Place, holds: Sequence[Hold]) -> None:
        record, name = self.at(place), self._described([place])
        assert place in self.unfinished | self.repeatable, f"{name} was finished, and is called again"
        assert (record.home[0], self._needs_call(place)) == (run.topic, True), f"{name} must not be called"
        assert not any(each.is_certain and self._stops(each, place) for each in holds), f"{name} is held"
        if run.threads == 1 and place[0] != RETRY and len(self.rules[run.topic]) == 1:
            earlier = (each for each in self.unfinished if each[0] == place[0] and each[1] < place[1])
            own = (each for each in earlier if self.at(each).key(run.fair_by) == record.key(run.fair_by))
            overtaken = list(filter(self._needs_call, own))
            assert overtaken == [], f"{name} has overtaken {self._described(overtaken)}"

    def _apply(self, run: Run, place: Place, answer: str, is_sent_back: bool) -> None:
        record = self.at(place)
        self.repeatable.discard(place)
        if answer == BUSY:
            self.holds.append(Hold(record.key(run.fair_by), place, self.now_ms + HOLD_MS, not run.is_killed))
        if answer == BUSY or (answer == FAILS and not is_sent_back):
            assert answer == BUSY or run.is_killed, f"{self._described([place])} was not sent back"
            self.unfinished.add(place)
            return
        self._finish(place, "consumed")
        if answer == FAILS and record.times < MOST_RETRIES:
            self.put(replace(record, times=record.times + 1), BACKOFF_MS)
        elif answer == FAILS:
            self.dead.add(record.body)
        if run.is_killed:
            (self.repeatable if answer == SUCCEEDS else self.uncounted).add(place)
            self.vague.add(place)
        elif run.fair_by is None and place[0] == RETRY:  # it may be ahead of a hold, and so of the offset
            self.uncounted.add(place)

    def _expect_turns(self, run: Run, called: Sequence[Place], waiting: Sequence[Place]) -> None:
        """Check which calls a limit has chosen. Their order says little, because tasks and processes are concurrent."""
        lowest = min((self._level(each) for each in called if each[0] != RETRY), default=len(QUEUES))
        outranking = [each for each in waiting if each[0] != RETRY and self._level(each) > lowest]
        assert outranking == [], f"priority {lowest} went before {self._described(outranking)}"
        turns = Counter((self.at(each).key(run.fair_by), self._level(each)) for each in called)
        for place in waiting:
            key, level = self.at(place).key(run.fair_by), self._level(place)
            most = max((count for (_, other), count in turns.items() if other == level), default=0)
            has_had_turn = any(own == key for own, _ in turns)
            assert has_had_turn or most <= 1, f"{self._described([place])} got no turn among {turns}"

    def _level(self, place: Place) -> int:
        """Retries take turns with the other messages of a plain topic. Among priorities, they have a level of their own."""
        return 0 if self.at(place).home[0] == PLAIN else len(QUEUES) if place[0] == RETRY else place[0][1]

    def _finish(self, place: Place, state: str) -> None:
        for each in (self.unfinished, self.repeatable, self.uncounted, self.vague):
            each.discard(place)
        self.outcomes[place] = state

    def _of(self, topic: str, places: Iterable[Place]) -> list[Place]:
        return sorted(each for each in places if self.at(each).home[0] == topic)

    def _readable(self, run: Run, places: Iterable[Place]) -> list[Place]:
        """Select the records that no hold can keep from a run."""
        if self.holds and len(self.rules[run.topic]) > 1:
            return []  # the keys of an earlier `fair_by` are read in order, so a held message delays others
        own = self._of(run.topic, places)
        return [place for place in own if not any(self._stops(each, place) for each in self.holds)]

    def _needless(self, topic: str) -> list[Place]:
        """Return the records that a run may read, but need not call."""
        unwanted = {each for each in self.unfinished if not self._needs_call(each)}
        return self._of(topic, unwanted | self.repeatable | self.uncounted)

    def _stops(self, hold: Hold, place: Place) -> bool:
        return self.at(place).key(hold.key[0]) == hold.key

    def _is_rejected(self, place: Place) -> bool:
        tags = self.tags.get(place[0][0])
        return tags is not None and self.at(place).tag not in tags

    def _needs_call(self, place: Place) -> bool:
        return not (self.at(place).body in self.cancelled or self._is_rejected(place))

    def _doubt_holds(self) -> None:
        self.holds = [
            each
            if each.place in self.unfinished and self._needs_call(each.place)
            else replace(each, is_certain=False)
            for each in self.holds
        ]

    def _described(self, places: Iterable[Place]) -> str:
        return ", ".join(f"{self.at(each).body} at {each}" for each in sorted(places))
