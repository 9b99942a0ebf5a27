"""Verify a simulation from plain Delta reads of the commit log and the listener's own records.

This module uses no commitlake code, views or job results.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Any

from tests.soak.workload import MAIN_GROUP, TOPIC, PlannedMessage

Record = Mapping[str, Any]


@dataclass(frozen=True)
class Observation:
    """The whole commit log at one time, and the steps and listener calls since the previous observation.

    Attributes:
        steps: Each has `action`, `group`, its number of `attempts`, and the clock `now_ms` of the last attempt.
        calls: Each has `group`, `body` and `attempt`.
    """

    log: Sequence[Record]
    steps: Sequence[Record]
    calls: Sequence[Record]


@dataclass(frozen=True)
class Evidence:
    """The observations of one simulation. One precedes each retention run, so every record is seen.

    Attributes:
        retention_ms: The retention period. For an unread message, retention waits as long again.
        replica_log: The final commit log of the slave, which never applies retention. None if the run is unfinished.
    """

    observations: Sequence[Observation]
    retention_ms: int
    replica_log: Sequence[Record] | None = None

    @cached_property
    def history(self) -> list[Record]:
        """Every distinct record that was ever in the log, by offset. An observation precedes each erasure."""
        rows = (row for seen in self.observations for row in seen.log if not _is_blank(row))
        distinct = {tuple(row.values()): row for row in rows}
        return sorted(distinct.values(), key=lambda row: row["physical_offset"])

    @cached_property
    def erased(self) -> list[set[int]]:
        """For each observation, the offsets of the records that earlier `erase` steps must have erased."""
        found, known, offsets = [], {}, set()
        for seen in self.observations:
            numbers = {step["result"]["number"] for step in seen.steps if step["action"] == "erase"}
            offsets = offsets | {offset for offset, number in known.items() if number in numbers}
            known |= {row["physical_offset"]: _number(row) for row in seen.log if not _is_blank(row)}
            found.append(offsets)
        return found

    def erased_ms(self, number: int, put_ms: int) -> float:
        """Return when a message was erased, or infinity."""
        steps = (step for seen in self.observations for step in seen.steps if step["action"] == "erase")
        return _next_run([step["now_ms"] for step in steps if step["result"]["number"] == number], put_ms)

    def run_times_ms(self, action: str, group: str | None = None) -> list[int]:
        steps = (step for seen in self.observations for step in seen.steps)
        return [step["now_ms"] for step in steps if (step["action"], step["group"]) == (action, group)]


def _is_blank(row: Record) -> bool:
    return set(row["body"]) == {"\0"}


def _number(row: Record) -> int | None:
    """Return the number of a record's message. Transaction markers have none."""
    parts = row["body"].split(":")
    return int(parts[1]) if len(parts) == 4 else None


def violations(planned: Sequence[PlannedMessage], evidence: Evidence) -> list[str]:
    """Describe every lost, duplicated, early or late message. Each description starts with its category."""
    return [
        *_log_violations(evidence),
        *_retention_violations(evidence),
        *_erasure_violations(evidence),
        *_message_violations(planned, evidence),
        *_call_violations(evidence),
    ]


def _log_violations(evidence: Evidence) -> Iterator[str]:
    for log in (*(seen.log for seen in evidence.observations), evidence.history):
        for offset, count in Counter(row["physical_offset"] for row in log).items():
            if count > 1:
                yield f"duplicated: {count} records at byte {offset}"
    queues = defaultdict(list)
    for row in evidence.history:
        queues[row["topic"], row["queue_id"]].append(row["queue_offset"])
    for queue, offsets in queues.items():
        if offsets != list(range(len(offsets))):
            yield f"gap: the offsets of queue {queue} are not consecutive"
    expected = [
        {**row, "body": "\0" * len(row["body"])} if row["physical_offset"] in evidence.erased[-1] else row
        for row in evidence.history
    ]
    if evidence.replica_log not in (None, expected):
        yield "replica: its log differs from the master's history"


def _erasure_violations(evidence: Evidence) -> Iterator[str]:
    for seen, erased in zip(evidence.observations, evidence.erased, strict=True):
        for row in seen.log:
            offset = row["physical_offset"]
            if offset in erased and not _is_blank(row):
                yield f"kept: the record at byte {offset} was not erased"
            elif offset not in erased and _is_blank(row):
                yield f"lost: the record at byte {offset} was erased without a request"


def _retention_violations(evidence: Evidence) -> Iterator[str]:
    consumed: set[tuple[str, str, int]] = set()
    for (before, after), erased in zip(pairwise(evidence.observations), evidence.erased[1:], strict=True):
        kept = {row["physical_offset"] for row in after.log}
        maintained_ms = max(
            (step["now_ms"] for step in after.steps if step["action"] == "maintain"), default=0
        )
        consumed |= {(call["group"], call["body"], call["attempt"]) for call in before.calls}
        groups = {group for group, _, _ in consumed}
        for row in (row for row in before.log if row["physical_offset"] not in kept):
            offset, age_ms = row["physical_offset"], maintained_ms - row["store_timestamp"]
            readers = (group for group in groups if row["topic"] in (TOPIC, f"%RETRY%{group}"))
            is_unread = any((group, row["body"], row["reconsume_times"]) not in consumed for group in readers)
            if age_ms < evidence.retention_ms:
                yield f"lost: the record at byte {offset} was deleted before it expired"
            elif is_unread and offset not in erased and age_ms < 2 * evidence.retention_ms:
                yield f"lost: the record at byte {offset} was deleted before a group had read it"


def _message_violations(planned: Sequence[PlannedMessage], evidence: Evidence) -> Iterator[str]:
    deliveries, consumptions = (
        evidence.run_times_ms("run_cycle"),
        evidence.run_times_ms("consume", MAIN_GROUP),
    )
    stored_ms, put_ms = defaultdict(list), defaultdict(list)
    for row in evidence.history:
        stored_ms[row["topic"], row["body"]].append(row["store_timestamp"])
        if row["source_offset"] is None:
            put_ms[row["body"]].append(row["store_timestamp"])
    for body in put_ms.keys() - {message.body for message in planned}:
        yield f"unexpected: {body} was never sent"
    for message in planned:
        body = message.body
        due_ms = message.due_ms(min(put_ms[body], default=0))
        # When the message should reach each stage; infinite if it should not have.
        delivered = math.inf if message.kind == "rollback" else _next_run(deliveries, due_ms)
        failed = math.inf if message.handling == "ok" else _next_run(consumptions, delivered)
        retried = _next_run(deliveries, failed)
        dead = _next_run(consumptions, retried) if message.handling == "poison" else math.inf
        erased_ms = evidence.erased_ms(message.number, min(put_ms[body], default=0))
        delivered, retried, dead = (
            each if each < erased_ms else math.inf for each in (delivered, retried, dead)
        )
        for stage, times, deadline_ms in (
            ("put", put_ms[body], due_ms),
            ("delivered", stored_ms[TOPIC, body], delivered),
            ("retried", stored_ms[f"%RETRY%{MAIN_GROUP}", body], retried),
            ("dead-lettered", stored_ms[f"%DLQ%{MAIN_GROUP}", body], dead),
        ):
            if len(times) != (expected := int(deadline_ms < math.inf)):
                category = "lost" if len(times) < expected else "duplicated" if expected else "unexpected"
                yield f"{category}: {body} was {stage} {len(times)} times, expected {expected}"
            elif times and times[0] > deadline_ms:
                yield f"late: {body} was {stage} at {times[0]}, expected by {deadline_ms}"
        if (first_ms := min(stored_ms[TOPIC, body], default=math.inf)) < due_ms:
            yield f"early: {body} was delivered at {first_ms}, due at {due_ms}"


def _next_run(times_ms: Sequence[int], earliest_ms: float) -> float:
    return min((time for time in times_ms if time >= earliest_ms), default=math.inf)


def _call_violations(evidence: Evidence) -> Iterator[str]:
    """Check that each consumer run received exactly its unread messages, at most once per attempt of that run."""
    consumed: set[tuple[str, str, int]] = set()
    for seen in evidence.observations:
        attempts = {step["group"]: step["attempts"] for step in seen.steps if step["action"] == "consume"}
        unread = {
            (group, row["body"], row["reconsume_times"])
            for group in attempts
            for row in seen.log
            if row["topic"] in (TOPIC, f"%RETRY%{group}") and not _is_blank(row)
        } - consumed
        calls = Counter((call["group"], call["body"], call["attempt"]) for call in seen.calls)
        for call in sorted(unread - calls.keys()):
            yield f"lost: no listener call for {call}"
        for call, count in calls.items():
            if call in consumed or (call in unread and count > attempts[call[0]]):
                yield f"duplicated: the listener call for {call} was repeated without a crash"
            elif call not in unread:
                yield f"unexpected: listener call for {call}"
        consumed |= unread
