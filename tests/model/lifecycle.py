"""The second life of messages in plain loops: parked, brought back, sent back, ended, checked.

It is written from docs/rocketmq/delay-retry-transaction.md and imports nothing of the project.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from tests.model.log import (
    DELAY_LEVELS,
    SCHEDULE_TOPIC,
    UNITS_MS,
    Log,
    Message,
    properties_string,
    read_properties,
)

TIMER_TOPIC, HALF_TOPIC = "rmq_sys_wheel_timer", "RMQ_SYS_TRANS_HALF_TOPIC"
OP_TOPIC, DISCARD_TOPIC = "RMQ_SYS_TRANS_OP_HALF_TOPIC", "TRANS_CHECK_MAX_TIME_TOPIC"
CANCELLATION_TOPIC = "rmq_sys_commitlake_cancel"
LEVELS = [int(level[:-1]) * UNITS_MS[level[-1]] for level in DELAY_LEVELS.split(" ")]
PRECISION_MS, TIME_OUT_MS, CHECK_MAX = 1_000, 6_000, 15
CHECK_INTERVAL_MS = 30_000
STORE_HOST = "127.0.0.1:10911"


@dataclass(frozen=True)
class Row:
    """A row of the log with its lineage."""

    message: Message
    physical_offset: int
    queue_offset: int
    store_timestamp: int
    due_ms: int | None = None
    source_offset: int | None = None
    origin_offset: int | None = None
    purpose: str | None = None
    claim: str | None = None

    @property
    def properties(self) -> dict[str, str]:
        return read_properties(self.message.properties)

    @property
    def name(self) -> tuple[str, str]:
        """The topic and unique key with which it was put."""
        return self.properties.get("REAL_TOPIC", self.message.topic), self.properties["UNIQ_KEY"]

    @property
    def origin(self) -> int:
        return self.physical_offset if self.origin_offset is None else self.origin_offset


@dataclass
class StoreModel:
    """All rows of a log, and the claims on them."""

    log: Log
    queues: int = 4
    rows: list[Row] = field(default_factory=list)
    # Of the last delivery: how many rows the log had when it began, and its clock.
    seen: tuple[int, int] = (0, -(2**63))
    # The offsets of the halves whose put is running its local transactions.
    running: list[int] = field(default_factory=list)

    def append(
        self,
        message: Message,
        now: int,
        due_after: int | None = None,
        due_at: int | None = None,
        **lineage: Any,
    ) -> Row:
        record = self.log.append(message, now)
        due = due_at if due_after is None else record.store_timestamp + due_after
        row = Row(
            message, record.physical_offset, record.queue_offset, record.store_timestamp, due, **lineage
        )
        self.rows.append(row)
        return row

    def copy(self, source: Row, purpose: str, claim: str, now: int, message: Message, **due: Any) -> None:
        self.append(
            message,
            now,
            **due,
            source_offset=source.physical_offset,
            origin_offset=source.origin,
            purpose=purpose,
            claim=claim,
        )

    def is_claimed(self, row: Row, claim: str = "settle") -> bool:
        return any(each.source_offset == row.physical_offset and each.claim == claim for each in self.rows)

    def put(self, given: list[dict[str, Any]], now: int) -> None:
        """Carry out the requests to cancel by key, and then append the rows.

        A request withdraws the earlier rows of its put, as it does itself. It then hits the pending timers, and last the
        messages that have reached their topics.
        """
        given, timers, names = [dict(row) for row in given], dict[tuple[str, str, int], int](), set()
        pending, end = self.pending_timers(), self.log.next_offset
        for place, request in enumerate(given):
            if "cancel_unique_key" not in request or "deliver_at_ms" in request:
                continue
            name, request["is_withdrawn"] = (request["topic"], request["cancel_unique_key"]), True
            names.add(name)
            for due in sorted(row.due_ms or 0 for row in pending if row.name == name):
                timers.setdefault((*name, due), place)
            for row in given[:place]:
                if (row["topic"], row["unique_key"]) == name and "cancel_unique_key" not in row:
                    row["is_withdrawn"] = True
        withdrawals = [
            (
                row["topic"],
                row["unique_key"],
                slot_start(requested_time(row, now)) + PRECISION_MS,
                "x" * 32,
                True,
            )
            for row in given
            if row.get("is_withdrawn") and "cancel_unique_key" not in row
        ]
        records = [
            (*timer, f"CANCEL-BEFORE-{end}-{'x' * 16}-{place}-{timer[2]}", False)
            for timer, place in timers.items()
        ]
        fields = ("topic", "cancel_unique_key", "deliver_at_ms", "unique_key", "is_withdrawn")
        for rows in (withdrawals, records):
            self._put_all(
                [dict(zip(fields, each, strict=True), body="", is_resolved=True) for each in rows], now
            )
        self._cancel_arrived(names, now)
        self._put_all(given, now)

    def _cancel_arrived(self, names: set[tuple[str, str]], now: int) -> None:
        """No group has consumed anything, so each such message is cancelled, and its last backoff is settled."""
        for first in [row for row in self.rows if row.source_offset is None and row.name in names]:
            own = [row for row in self.rows if row.origin == first.origin]
            if all(row.message.topic == TIMER_TOPIC for row in own) or self.is_claimed(first, "cancel"):
                continue
            empty = Message(CANCELLATION_TOPIC, born_timestamp=first.message.born_timestamp)
            self.copy(first, "cancel", "cancel", now, empty)
            for backoff in [row for row in own if is_parked(row) and not self.is_claimed(row)][-1:]:
                settling = replace(empty, flag=1, prepared_transaction_offset=backoff.physical_offset)
                self.copy(backoff, "cancel", "settle", now, settling)

    def pending_timers(self) -> list[Row]:
        timers = [row for row in self.rows if row.message.topic == TIMER_TOPIC and not self.is_claimed(row)]
        return [row for row in timers if not is_cancelled(row, timers)]

    def _put_all(self, given: list[dict[str, Any]], now: int) -> None:
        turns = {
            topic: sum(taken for (other, _), taken in self.log.next_queue_offsets.items() if other == topic)
            for topic in {row["topic"] for row in given}
        }
        for row in given:
            queue = row.get("queue_id")
            if queue is None:
                queue, turns[row["topic"]] = turns[row["topic"]] % self.queues, turns[row["topic"]] + 1
            self._put_one(row, queue, now)

    def put_in_transactions(
        self, given: list[dict[str, Any]], now: int, answers: dict[str, str], meanwhile: Callable[[], None]
    ) -> None:
        """Put messages, and end the halves by the states of their keys.

        meanwhile  what other runs do after the append, and before the first local transaction
        """
        before = len(self.rows)
        self.put(given, now)
        halves = [row for row in self.rows[before:] if row.message.topic == HALF_TOPIC]
        self.running = [row.physical_offset for row in halves]
        meanwhile()
        self.running = []
        self._end_by(answers, halves, now)

    def _put_one(self, row: dict[str, Any], queue: int, now: int) -> None:
        properties = {"UNIQ_KEY": row["unique_key"]}
        message = Message(
            row["topic"],
            row["body"].encode(),
            "",
            queue,
            row.get("flag", 0),
            0,
            row.get("born_timestamp", now),
            STORE_HOST,
        )
        at = requested_time(row, now)
        if "delay_ms" in row:
            properties["TIMER_DELAY_MS"] = str(row["delay_ms"])
        if "deliver_at_ms" in row:
            properties["TIMER_DELIVER_MS"] = str(row["deliver_at_ms"])
        if "cancel_unique_key" in row:
            properties["TIMER_DEL_UNIQKEY"] = f"{row['topic']}+{row['cancel_unique_key']}"
        real = {"REAL_TOPIC": row["topic"], "REAL_QID": str(queue)}
        levels = [row["delay_level"]] if row.get("delay_level") else row.get("deliver_through") or []
        if row.get("transaction"):
            properties |= {"TRAN_MSG": "true", "PGROUP": "pg", **real, "__transactionId__": row["unique_key"]}
            parked = replace(message, topic=HALF_TOPIC, queue_id=0, properties=properties_string(properties))
            self.append(parked, now, due_at=message.born_timestamp + TIME_OUT_MS)
        elif levels:
            properties |= {"DELAY": str(levels[0]), **rest(levels[1:]), **real}
            parked = replace(
                message,
                topic=SCHEDULE_TOPIC,
                queue_id=levels[0] - 1,
                properties=properties_string(properties),
            )
            self.append(parked, now, due_after=LEVELS[levels[0] - 1])
        elif at is not None and (at > now or row.get("is_resolved") or row.get("is_withdrawn")):
            out = slot_start(at) + row.get("is_withdrawn", 0)
            properties |= {"TIMER_OUT_MS": str(out), **real}
            parked = replace(message, topic=TIMER_TOPIC, queue_id=0, properties=properties_string(properties))
            self.append(parked, now, due_at=out + PRECISION_MS)
        else:
            self.append(replace(message, properties=properties_string(properties)), now)

    def deliver(self, now: int, limit: int = 10**6, late: Callable[[int], None] = lambda _: None) -> int:
        """Deliver the messages that are due at the start, and return their number.

        More than `limit` due rows are a backlog. Its first plan finds them, its second stages those without a claim, and
        the others append them in about equal parts.

        Args:
            late: Called with the number of each plan, before it is made. It stands for what other runs do meanwhile.
        """
        late(1)
        seen = len(self.rows), now
        due = [
            row for place, row in enumerate(self.rows) if is_parked(row) and self._is_read(place, row, now)
        ]
        due.sort(key=lambda row: (row.due_ms, row.physical_offset))
        if due:
            self.seen = seen
        if len(due) <= limit:
            return self._deliver_pending(due, now)
        late(2)
        staged = [row for row in due if not self.is_claimed(row)]
        appends, delivered = max(-(-len(staged) // limit), 1), 0
        for number in range(appends):
            late(3 + number)
            part = staged[len(staged) * number // appends : len(staged) * (number + 1) // appends]
            delivered += self._deliver_pending(part, now)
        return delivered

    def _deliver_pending(self, due: list[Row], now: int) -> int:
        waiting = [row for row in self.rows if is_parked(row) and not self.is_claimed(row)]
        return sum(
            self._bring_back(row, row.properties, now)
            for row in due
            if row in waiting and not is_cancelled(row, waiting)
        )

    def _is_read(self, place: int, row: Row, now: int) -> bool:
        """Whether a row is due and no earlier run has read it; the limit counts these rows, delivered or not."""
        assert row.due_ms is not None
        seen_rows, seen_clock = self.seen
        is_new = place >= seen_rows or row.due_ms > seen_clock
        return is_new and row.due_ms <= now

    def _bring_back(self, row: Row, properties: dict[str, str], now: int) -> int:
        assert row.due_ms is not None
        due = min(row.due_ms, now)
        left = [int(level) for level in properties.pop("TIMING-LIST", "").split(",") if level]
        while left:
            due += LEVELS[left[0] - 1]
            if due > now:
                hop = properties | {"DELAY": str(left[0]), **rest(left[1:])}
                if "TIMING-LIST" not in rest(left[1:]):
                    hop.pop("TIMING-LIST", None)
                message = replace(row.message, queue_id=left[0] - 1, properties=properties_string(hop))
                self.copy(row, "hop", "settle", now, message, due_at=due)
                return 0
            left = left[1:]
        if row.message.topic == TIMER_TOPIC:
            properties |= {
                "TIMER_ENQUEUE_MS": str(row.store_timestamp // PRECISION_MS * PRECISION_MS), "TIMER_DEQUEUE_MS": str(now),
            }  # fmt: skip
        message = replace(
            row.message,
            topic=properties["REAL_TOPIC"],
            queue_id=int(properties["REAL_QID"]),
            properties=properties_string(properties),
        )
        self.copy(row, "deliver", "settle", now, message)
        return 1

    def send_back(self, group: str, offsets: list[int], now: int, most: int = 16) -> None:
        for offset in offsets:
            (row,) = [each for each in self.rows if each.physical_offset == offset]
            claim = f"group:{group}#0"
            if self.is_claimed(row, claim):
                continue
            times = row.message.reconsume_times
            properties = {
                "RETRY_TOPIC": row.message.topic,
                "ORIGIN_MESSAGE_ID": message_id(offset),
            } | row.properties
            properties["WAIT"] = "false"
            message = replace(row.message, reconsume_times=times + 1, prepared_transaction_offset=0)
            if times >= most:
                properties["DELAY"] = "0"
                dead = replace(
                    message, topic=f"%DLQ%{group}", queue_id=0, properties=properties_string(properties)
                )
                self.copy(row, "dead_letter", claim, now, dead)
                continue
            level = min(3 + times, len(LEVELS))
            for name in ("TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "TIMING-LIST"):
                properties.pop(name, None)
            properties |= {"DELAY": str(level), "REAL_TOPIC": f"%RETRY%{group}", "REAL_QID": "0"}
            retry = replace(
                message, topic=SCHEDULE_TOPIC, queue_id=level - 1, properties=properties_string(properties)
            )
            self.copy(row, "retry", claim, now, retry, due_after=LEVELS[level - 1])

    def newest(self, row: Row) -> Row:
        return [each for each in self.rows if each.message.topic == HALF_TOPIC and each.origin == row.origin][
            -1
        ]

    def end(self, asked: list[tuple[int, str]], now: int) -> None:
        """Carry out in order (offset of a half or of a copy of it, COMMIT or ROLLBACK); invalid ones are skipped."""
        decided = []
        for offset, state in asked:
            (row,) = [each for each in self.rows if each.physical_offset == offset]
            newest = self.newest(row)
            if state == "ROLLBACK" and row.origin in self.running:
                continue
            if not self.is_claimed(newest) and newest not in [each for _, each, _ in decided]:
                decided.append((offset, newest, state))
        for offset, half, state in decided:
            mark = Message(
                OP_TOPIC,
                f"{half.queue_offset},".encode(),
                "TAGS\x01d\x02WAIT\x01true\x02",
                0,
                0,
                0,
                now,
                STORE_HOST,
            )
            if state == "COMMIT":
                message = replace(
                    half.message,
                    topic=half.properties["REAL_TOPIC"],
                    queue_id=int(half.properties["REAL_QID"]),
                    sys_flag=half.message.sys_flag & ~0xC | 8,
                    prepared_transaction_offset=offset,
                )
                self.copy(half, "commit", "settle", now, message)
                self.copy(half, "commit", "mark", now, mark)
            else:
                self.copy(half, "rollback", "settle", now, mark)

    def check(self, now: int, answers: dict[str, str]) -> None:
        """Ask about the due halves, an interval apart. A key without an answer is UNKNOWN."""
        asked = [
            half
            for half in self.rows
            if half.message.topic == HALF_TOPIC and self._is_ready_for_check(half, now)
        ]
        self._end_by(answers, asked, now)
        for half in (each for each in asked if each.properties["UNIQ_KEY"] not in answers):
            times = int(half.properties.get("TRANSACTION_CHECK_TIMES", 0))
            if times >= CHECK_MAX:
                self.copy(
                    half, "discard", "settle", now, replace(half.message, topic=DISCARD_TOPIC, queue_id=0)
                )
                continue
            properties = half.properties | {"TRANSACTION_CHECK_TIMES": str(times + 1)}
            message = replace(
                half.message, flag=0, reconsume_times=0, properties=properties_string(properties)
            )
            self.copy(half, "check", "settle", now, message, due_at=half.due_ms)

    def _is_ready_for_check(self, half: Row, now: int) -> bool:
        if self.is_claimed(half) or half.store_timestamp >= now or half.origin in self.running:
            return False
        if "TRANSACTION_CHECK_TIMES" in half.properties and now < half.store_timestamp + CHECK_INTERVAL_MS:
            return False
        assert half.due_ms is not None
        return half.due_ms < now or half.message.born_timestamp > now

    def _end_by(self, answers: dict[str, str], asked: list[Row], now: int) -> None:
        answered = [
            (row.physical_offset, answers[row.properties["UNIQ_KEY"]])
            for row in asked
            if row.properties["UNIQ_KEY"] in answers
        ]
        self.end(answered, now)


def is_parked(row: Row) -> bool:
    return row.message.topic in (SCHEDULE_TOPIC, TIMER_TOPIC)


def requested_time(row: dict[str, Any], now: int) -> int | None:
    if "cancel_unique_key" in row and "deliver_at_ms" not in row:
        return now - PRECISION_MS
    time = row.get("deliver_at_ms") or (now + row["delay_ms"] if "delay_ms" in row else None)
    if row.get("is_withdrawn") and "cancel_unique_key" not in row:
        return max(time or 0, now - PRECISION_MS)
    return time


def slot_start(time: int) -> int:
    return (time - 1) // PRECISION_MS * PRECISION_MS


def is_cancelled(row: Row, waiting: list[Row]) -> bool:
    """Whether a row is a cancel, or a timer that a cancel in its slot cancels. One by key spares later timers."""
    properties = row.properties
    name = f"{properties['REAL_TOPIC']}+{properties['UNIQ_KEY']}"
    is_timer = row.message.topic == TIMER_TOPIC
    is_hit = any(
        (other.due_ms, other.properties.get("TIMER_DEL_UNIQKEY")) == (row.due_ms, name)
        and (row.origin < other.origin or not other.properties["UNIQ_KEY"].startswith("CANCEL-BEFORE-"))
        for other in waiting
    )
    return is_timer and ("TIMER_DEL_UNIQKEY" in properties or is_hit)


def rest(levels: list[int]) -> dict[str, str]:
    return {"TIMING-LIST": "".join(f"{level}," for level in levels)} if levels else {}


def message_id(offset: int) -> str:
    return f"7F00000100002A9F{offset:016X}"
