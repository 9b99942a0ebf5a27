"""The simulation's options and its messages, which are a pure function of the seed."""

import random
from dataclasses import dataclass, field
from typing import Any

MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS
TIME_ZONE = "Asia/Shanghai"
# 2024-01-01 04:00 in TIME_ZONE, the default deleteWhen hour.
START_MS = 1_704_052_800_000
TOPIC = "orders"
# The group that consumes every day and whose listener fails. All other groups take turns.
DAILY_GROUP = "daily"


@dataclass(frozen=True)
class SoakOptions:
    """The parameters of a simulation, as described by `python -m tests.soak --help`."""

    store: str
    seed: int = 1
    days: int = 90
    groups: int = 110
    retention_days: int = 5
    kills: int = 6
    conf: dict[str, str] = field(default_factory=dict)

    def random(self, purpose: str) -> random.Random:
        return random.Random(f"{self.seed}:{purpose}")


@dataclass(frozen=True)
class PlannedMessage:
    """A message and its intended fate.

    Attributes:
        kind: plain, level, timer, commit or rollback.
        handling: How the daily group's listener treats it: ok, flaky (fails once) or poison (always fails).
        due_ms: The earliest time at which it may appear in its topic.
    """

    day: int
    number: int
    kind: str
    handling: str
    due_ms: int

    @property
    def body(self) -> str:
        return f"{self.day}:{self.number}:{self.kind}:{self.handling}"

    def as_input(self) -> dict[str, Any]:
        half = {"transaction": True, "producer_group": "shop"}
        extras = {
            "level": {"delay_level": 18},
            "timer": {"deliver_at_ms": self.due_ms},
            "commit": half,
            "rollback": half,
        }
        return {"topic": TOPIC, "body": self.body, **extras.get(self.kind, {})}


def put_time_ms(day: int) -> int:
    return START_MS + day * DAY_MS


def cycle_time_ms(day: int) -> int:
    """Return the clock of all jobs that follow the day's put."""
    return put_time_ms(day) + 10 * MINUTE_MS


def messages_of_day(options: SoakOptions, day: int) -> list[PlannedMessage]:
    """Return the day's arrivals. Every seventh day is idle, and some timers outlive the retention period."""
    chance = options.random(f"messages:{day}")
    messages = []
    for number in range(0 if day % 7 == 6 else chance.randint(40, 60)):
        kind = chance.choice(["plain", "plain", "level", "timer", "timer", "commit", "rollback"])
        timer_minutes = chance.randint(1, 4 * options.retention_days * 24 * 60)
        delay_ms = {"level": 120, "timer": timer_minutes}.get(kind, 0) * MINUTE_MS
        handling = chance.choice(["ok", "ok", "ok", "flaky", "poison"])
        messages.append(PlannedMessage(day, number, kind, handling, put_time_ms(day) + delay_ms))
    return messages


def groups_of_day(options: SoakOptions, day: int) -> list[str]:
    """Return the groups that consume on a day. Weekly, one returns after retention has passed its offsets."""
    new = [f"group-{number}" for number in range(options.groups) if number % options.days == day]
    return [DAILY_GROUP, *new, *(["group-0"] if day % 7 == 6 else [])]
