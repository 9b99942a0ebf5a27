"""Verify a finished simulation from plain Delta reads of the commit log and the listener's own records.

This module uses no commitlake code, views or job results.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from tests.soak.workload import DAILY_GROUP, TOPIC, PlannedMessage, cycle_time_ms

Record = Mapping[str, Any]
# The largest allowed ratio of a measurement's median in the last third of a run to that in the middle third.
MAX_GROWTH = 1.3


@dataclass(frozen=True)
class Evidence:
    """The observations of one simulation.

    Attributes:
        daily_logs: Per day, the whole commit log after the consumers ran and before retention did.
        final_log: The commit log at the end.
        replica_log: The slave's commit log at the end. The slave never applies retention.
        calls: Every listener call: group, body and attempt.
        consumers: Per day, the groups that consumed.
        crashed_groups: Groups that were interrupted while consuming, whose listener calls may repeat.
    """

    daily_logs: Sequence[Sequence[Record]]
    final_log: Sequence[Record]
    replica_log: Sequence[Record]
    calls: Sequence[Record]
    consumers: Sequence[Sequence[str]]
    crashed_groups: frozenset[str] = frozenset()

    @property
    def history(self) -> list[Record]:
        """Every distinct record that was ever in the log, by offset."""
        distinct = {tuple(row.values()): row for log in (*self.daily_logs, self.final_log) for row in log}
        return sorted(distinct.values(), key=lambda row: row["physical_offset"])


def read_lines(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def violations(planned: Sequence[PlannedMessage], evidence: Evidence) -> list[str]:
    """Describe every lost, duplicated or early message. Each description starts with its category."""
    return [*_log_violations(evidence), *_message_violations(planned, evidence), *_call_violations(evidence)]


def _log_violations(evidence: Evidence) -> Iterator[str]:
    history = evidence.history
    for log in (*evidence.daily_logs, evidence.final_log, history):
        for offset, count in Counter(row["physical_offset"] for row in log).items():
            if count > 1:
                yield f"duplicated: {count} records at byte {offset}"
    queues = defaultdict(list)
    for row in history:
        queues[row["topic"], row["queue_id"]].append(row["queue_offset"])
    for queue, offsets in queues.items():
        if offsets != list(range(len(offsets))):
            yield f"gap: the offsets of queue {queue} are not consecutive"
    if list(evidence.replica_log) != history:
        yield "replica: its log differs from the master's history"


def _message_violations(planned: Sequence[PlannedMessage], evidence: Evidence) -> Iterator[str]:
    history, end_ms = evidence.history, cycle_time_ms(len(evidence.daily_logs) - 1)
    stored_ms = defaultdict(list)
    for row in history:
        stored_ms[row["topic"], row["body"]].append(row["store_timestamp"])
    puts = Counter(row["body"] for row in history if row["source_offset"] is None)
    settled = {row["source_offset"] for row in history}
    pending = Counter(
        (row["body"], row["due_ms"]) for row in evidence.final_log if row["physical_offset"] not in settled
    )
    for body in puts.keys() - {message.body for message in planned}:
        yield f"unexpected: {body} was never sent"
    for message in planned:
        body, is_due = message.body, message.due_ms <= end_ms
        times = stored_ms[TOPIC, body]
        # A retry is consumed on the day after the first attempt, and a second failure is final.
        is_retried = message.handling != "ok" and any(
            time <= cycle_time_ms(len(evidence.daily_logs) - 2) for time in times
        )
        counts = [
            ("put", puts[body], True),
            ("delivered", len(times), is_due and message.kind != "rollback"),
            ("retried", len(stored_ms[f"%RETRY%{DAILY_GROUP}", body]), is_retried),
            (
                "dead-lettered",
                len(stored_ms[f"%DLQ%{DAILY_GROUP}", body]),
                is_retried and message.handling == "poison",
            ),
        ]
        if not is_due:
            waiting = sum(pending[body, due_ms] for due_ms in _slots(message))
            counts.append(("pending", waiting, True))
        for action, found, expected in counts:
            if found != expected:
                category = "lost" if found < expected else "duplicated"
                yield f"{category}: {body} was {action} {found} times, expected {int(expected)}"
        if any(time < message.due_ms for time in times):
            yield f"early: {body} was delivered at {min(times)}, due at {message.due_ms}"


def _slots(message: PlannedMessage) -> tuple[int, int]:
    """Return the acceptable stored due times. RocketMQ files a timer on a whole second under the previous second."""
    return message.due_ms, message.due_ms - 1_000


def _call_violations(evidence: Evidence) -> Iterator[str]:
    expected = {
        (group, row["body"], row["reconsume_times"])
        for log, groups in zip(evidence.daily_logs, evidence.consumers, strict=True)
        for group in groups
        for row in log
        if row["topic"] in (TOPIC, f"%RETRY%{group}")
    }
    calls = Counter((call["group"], call["body"], call["attempt"]) for call in evidence.calls)
    for call in sorted(expected - calls.keys()):
        yield f"lost: no listener call for {call}"
    for call, count in calls.items():
        if call not in expected:
            yield f"unexpected: listener call for {call}"
        elif count > 1 and call[0] not in evidence.crashed_groups:
            yield f"duplicated: {count} listener calls for {call} without a crash"


def thirds(values: Sequence[float]) -> list[float]:
    """Return the median of each third of a series."""
    return [median(values[len(values) * part // 3 : len(values) * (part + 1) // 3]) for part in range(3)]


def levels_off(values: Sequence[float]) -> bool:
    """Whether a daily measurement stopped growing. Linear growth from zero has a ratio of 1.67."""
    _, middle, last = thirds(values)
    return last <= MAX_GROWTH * middle
