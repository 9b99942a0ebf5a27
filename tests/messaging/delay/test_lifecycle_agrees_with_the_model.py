"""Random histories of puts, clock steps, failures, ends and questions: the log is the one of the plain model.

Jobs read clocks that differ, some write a few rows an append, and some are overtaken: after their start, or between two of
their appends, another job puts messages by a clock of its own. A put with local transactions is overtaken by a check.
"""

import importlib
import random
import re
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.messaging.transaction import local
from tests.harness import START_MS, StoreHarness
from tests.model.lifecycle import HALF_TOPIC, StoreModel
from tests.model.log import Log, read_properties

STEPS_BETWEEN_LOOKS = 5
STEPS_BETWEEN_CHECKED_PUTS = 10

ANSWERS = """
from commitlake.pipelines.messaging.transaction import TransactionState

def by_key(message):
    return {"0": TransactionState.COMMIT, "1": TransactionState.ROLLBACK}.get(message.unique_key[-1])
"""


def without_random_key(row: Any) -> dict[str, str]:
    properties = read_properties(row.properties)
    if row.append_id.startswith("cancel-"):
        properties["UNIQ_KEY"] = re.sub("[0-9a-fA-F]{16}", "x" * 16, properties["UNIQ_KEY"])
    return properties


def story(row: Any) -> tuple:
    return (
        row.topic, row.queue_id, row.physical_offset, row.queue_offset, row.size_bytes, row.flag, row.sys_flag,
        row.born_timestamp, row.store_timestamp, row.reconsume_times, row.prepared_transaction_offset, bytes(row.body),
        without_random_key(row), row.due_ms, row.source_offset, row.origin_offset, row.purpose, row.claim,
    )  # fmt: skip


def told(store: StoreModel) -> list[tuple]:
    records = {record.physical_offset: record for record in store.log.records}
    return [
        (
            row.message.topic, row.message.queue_id, row.physical_offset, row.queue_offset,
            records[row.physical_offset].size_bytes, row.message.flag, row.message.sys_flag, row.message.born_timestamp,
            row.store_timestamp, row.message.reconsume_times, row.message.prepared_transaction_offset, row.message.body,
            row.properties, row.due_ms, row.source_offset, row.origin_offset, row.purpose, row.claim,
        )
        for row in store.rows
    ]  # fmt: skip


class History:
    """A store and its model, which receive the same operations."""

    def __init__(self, store: StoreHarness, seed: int) -> None:
        self.store, self.model, self.chance = store, StoreModel(Log(6000)), random.Random(seed)
        self.now = START_MS
        self.number = 0
        self.timers: dict[str, tuple[str, int]] = {}  # topic and time of those that can be taken back
        self.told = [f"seed {seed}"]

    def note(self, what: str) -> None:
        self.told.append(f"{len(self.told)}. {what}")

    def clock(self) -> int:
        """Return a job's clock, which may lag behind the others or be slightly ahead."""
        return self.now + self.chance.choice([0, 0, 0, 0, 1_500, -400, -15_000])

    def step(self) -> None:
        chance, model = self.chance, self.model
        self.now += chance.choice([0, 700, 5_000, 11_000, 40_000])
        clock = self.clock()
        step = chance.choice(["put", "put", "deliver", "deliver", "send_back", "end", "check", "dispatch"])
        # A few rows an append, or all.
        limit = chance.choice([None, 1, 2, 3])
        # At which of its plans another job comes first, and what it puts. The fourth is a backlog's second append.
        at = chance.choice([None, 1, 4]) if model.rows and step == "deliver" else None
        late = [] if at is None else self.rows(late_clock := self.clock())
        plain = [row for row in model.rows if row.message.topic in ("T", "U", "%RETRY%g")]
        halves = [row for row in model.rows if row.message.topic == HALF_TOPIC]
        if step == "put" or not model.rows:
            rows = self.rows(clock)
            self.note(f"put at {clock - START_MS}: {rows}")
            self.store.put(clock, *rows)
            model.put(rows, clock)
        elif step == "deliver":
            said = f", {late} put at {late_clock - START_MS} before plan {at}" if late else ""
            self.note(f"deliver at {clock - START_MS}, {limit} an append{said}")

            def meanwhile(number: int) -> None:
                if number == at:
                    self.store.put(late_clock, *late)

            def then(number: int) -> None:
                if number == at:
                    model.put(late, late_clock)

            with (
                limited_appends("commitlake.pipelines.messaging.delay.operation", "plan_deliver", limit),
                overtaken("deliver", meanwhile),
            ):
                delivered = self.store.deliver(clock)["delivered"]
            assert delivered == model.deliver(clock, limit or 10**6, then)
        elif step == "send_back" and plain:
            offsets = [row.physical_offset for row in chance.sample(plain, min(3, len(plain)))]
            self.note(f"send back at {clock - START_MS}, {limit} an append: {offsets}")
            path = self.store.input(*[{"physical_offset": offset} for offset in offsets])
            with limited_appends("commitlake.pipelines.messaging.retry.operation", "plan_send_back", limit):
                self.store.job("send_back", clock, "--group", "g", "--input", path)
            model.send_back("g", offsets, clock)
        elif step == "end" and halves:
            ends = [
                (row.physical_offset, chance.choice(["COMMIT", "ROLLBACK"]))
                for row in chance.choices(halves, k=3)
            ]
            self.note(f"end at {clock - START_MS}, {limit} an append: {ends}")
            asked = [
                {"producer_group": "pg", "physical_offset": offset, "state": state} for offset, state in ends
            ]
            with limited_appends("commitlake.pipelines.messaging.transaction.operation", "plan_end", limit):
                self.store.job("end_transactions", clock, "--input", self.store.input(*asked))
            model.end(ends, clock)
        elif step == "check":
            self.note(f"check at {clock - START_MS}")
            self.store.job("check_transactions", clock, "--checker", "*=answers_of_random:by_key")
            model.check(clock, self.answers())
        elif step == "dispatch":
            self.note("dispatch")
            self.store.job("dispatch", clock)

    def check_during_a_put(self) -> None:
        clock = self.clock()
        rows = [self.row(clock, kind) for kind in ["half"] * 10 + ["plain"]]
        self.now += 40_000
        checker_clock, call_for_states = self.clock(), local.call_for_states
        self.note(f"put at {clock - START_MS}, checked at {checker_clock - START_MS}: {rows}")

        def after_a_check(*arguments: Any, **options: Any) -> Any:
            if not checks:
                checks.append(
                    self.store.job(
                        "check_transactions", checker_clock, "--checker", "*=answers_of_random:by_key"
                    )
                )
            return call_for_states(*arguments, **options)

        checks, source = list[Any](), self.store.input(*rows)
        with patch.object(local, "call_for_states", after_a_check):
            self.store.job(
                "put_messages", clock, "--input", source, "--local-transaction", "answers_of_random:by_key"
            )
        answers = self.answers()
        self.model.put_in_transactions(rows, clock, answers, lambda: self.model.check(checker_clock, answers))

    def answers(self) -> dict[str, str]:
        return {key: word for n in range(self.number) for key, word in answer(f"k{n}")}

    def rows(self, now: int) -> list[dict[str, Any]]:
        rows = [self.row(now) for _ in range(self.chance.randint(3, 12))]
        stored = {row.properties["UNIQ_KEY"] for row in self.model.pending_timers()}
        own = {row["unique_key"] for row in rows}
        keys = sorted((stored | own) & self.timers.keys())
        arrived = [row.name[1] for row in self.model.rows if row.message.topic in ("T", "U")]
        chosen = (
            self.chance.sample(keys, min(3, len(keys))) + [key for key in arrived if key in self.timers][-2:]
        )
        return rows + [row for key in chosen for row in self.replacement(key)]

    def replacement(self, key: str) -> list[dict[str, Any]]:
        """Cancel a timer by its key, even if it was delivered, send it again for the same time, or do both."""
        topic, time = self.timers[key]
        self.number += 1
        request = {"topic": topic, "cancel_unique_key": key, "unique_key": f"k{self.number - 1}", "body": ""}
        again = {"topic": topic, "unique_key": key, "deliver_at_ms": time, "body": f"again {self.number}"}
        return self.chance.choice([[request], [again], *[[request, again]] * 2, [again, request, again]])

    def row(self, now: int, kind: str | None = None) -> dict[str, Any]:
        chance = self.chance
        key = f"k{self.number}"
        self.number += 1
        row: dict[str, Any] = {"topic": chance.choice("TU"), "body": "b" * chance.randint(0, 9)}
        row["unique_key"] = key
        if chance.random() < 0.3:
            row["queue_id"] = chance.randrange(4)
        kind = kind or chance.choice(
            ["plain", "level", "level", "list", "timer", "delay", "cancel", "half", "half"]
        )
        due = {key: time for key, (_, time) in self.timers.items() if time > now}
        if kind == "level":
            row["delay_level"] = chance.randint(1, 6)
        elif kind == "list":
            row["deliver_through"] = [chance.randint(1, 4) for _ in range(chance.randint(1, 3))]
        elif kind in ("timer", "cancel") and not (kind == "cancel" and due):
            row["deliver_at_ms"] = now + chance.randrange(-2, 12) * 3_500 + chance.choice([0, 0, 60_000])
            self.timers[key] = row["topic"], row["deliver_at_ms"]
        elif kind == "cancel":
            cancelled = chance.choice(sorted(due))
            topic, time = self.timers[cancelled]
            # In the slot of what it takes back, or in another one, where it takes nothing back.
            row |= {"topic": topic, "deliver_at_ms": time + chance.choice([0, 0, 0, 5_000])}
            row["cancel_unique_key"] = cancelled
        elif kind == "delay":
            row["delay_ms"] = chance.choice([0, 400, 9_000])
        elif kind == "half":
            row |= {"transaction": True, "producer_group": "pg", "flag": chance.randrange(3)}
            row["born_timestamp"] = now - chance.choice([0, 5_000, 60_000, -30_000])
        return row


def limited_appends(module: str, plan: str, limit: int | None) -> AbstractContextManager[Any]:
    """Make a job plan at most `limit` rows per append."""
    planner = getattr(importlib.import_module(module), plan)
    return nullcontext() if limit is None else patch(f"{module}.{plan}", partial(planner, limit=limit))


def overtaken(job: str, meanwhile: Callable[[int], None]) -> AbstractContextManager[Any]:
    """Interleave other work with a job: call `meanwhile` with the number of each of its commits."""
    commit, begun = Run.commit, list[None]()

    def overtaken_commit(run: Run, planner: Any) -> Any:
        if run.job == job:
            begun.append(None)
            meanwhile(len(begun))
        return commit(run, planner)

    return patch.object(Run, "commit", overtaken_commit)


def answer(key: str) -> list[tuple[str, str]]:
    word = {"0": "COMMIT", "1": "ROLLBACK"}.get(key[-1])
    return [(key, word)] if word else []


@pytest.mark.slow
def test_random_histories_match_the_model(
    harness: Callable[..., StoreHarness],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    seed_and_steps: tuple[int, int],
) -> None:
    seed, steps = seed_and_steps
    (tmp_path / "answers_of_random.py").write_text(ANSWERS)
    monkeypatch.syspath_prepend(str(tmp_path))
    history = History(harness(mappedFileSizeCommitLog="6000"), seed)
    try:
        for number in range(1, steps + 1):
            history.step()
            if number % STEPS_BETWEEN_CHECKED_PUTS == 0:
                history.check_during_a_put()
            if number % STEPS_BETWEEN_LOOKS == 0:
                assert [story(row) for row in history.store.rows()] == told(history.model)
                timers = history.store.store.scheduled_messages.where("kind = 'timer'")
                assert {row.physical_offset for row in timers.collect()} == {
                    row.physical_offset for row in history.model.pending_timers()
                }
        history.store.assert_log_invariants()
    except BaseException:
        print("\n".join(history.told))
        raise
