"""The simulation's options, calendar and messages. All are a pure function of the seed."""

import random
from dataclasses import dataclass, field
from typing import Any

MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS
TIME_ZONE = "Asia/Shanghai"
# 2024-01-01 04:00 in TIME_ZONE, the default deleteWhen hour.
START_MS = 1_704_052_800_000
# The time between the put, the delivery, the consumer and the maintenance of one cycle.
STAGE_MS = 15 * MINUTE_MS
TOPIC = "orders"
# The group that consumes in every cycle and whose listener fails. All other groups take turns.
MAIN_GROUP = "main"
# Two of RocketMQ's default delay levels: one is due in the cycle that puts it, and one is not.
LEVEL_MINUTES = {14: 10, 15: 20}


@dataclass(frozen=True)
class SoakOptions:
    """The parameters of a simulation, as described by `python -m tests.soak --help`."""

    store: str
    seed: int = 1
    days: int = 90
    cycles: int = 12
    groups: int = 101
    retention_days: int = 7
    kills: int = 2
    aborts: int = 15
    conf: dict[str, str] = field(default_factory=dict)

    def random(self, purpose: str) -> random.Random:
        return random.Random(f"{self.seed}:{purpose}")

    @property
    def ramp_up_cycles(self) -> int:
        """The first third of the cycles. Groups join and JVMs are killed only then, so the other thirds are comparable."""
        return max(self.cycles // 3, 1)

    def day_of(self, cycle: int) -> int:
        """Return the day on which a cycle runs: a random one in the second half of its share of the days."""
        last_day = self.days * (cycle + 1) // self.cycles - 1
        return last_day - self.random(f"day:{cycle}").randint(0, self.days // self.cycles // 2)

    def start_ms(self, cycle: int) -> int:
        return START_MS + self.day_of(cycle) * DAY_MS

    @property
    def end_ms(self) -> int:
        return START_MS + self.days * DAY_MS


@dataclass(frozen=True)
class PlannedMessage:
    """A message and its intended fate.

    Attributes:
        day: The day on which its file arrives.
        kind: plain, level, timer, commit or rollback.
        handling: How the main group's listener treats it: ok, flaky (fails once) or poison (always fails).
        schedule: The delay level, or a timer's due time in epoch milliseconds.
    """

    day: int
    number: int
    kind: str
    handling: str
    schedule: int = 0

    @property
    def body(self) -> str:
        return f"{self.day}:{self.number}:{self.kind}:{self.handling}"

    def due_ms(self, put_ms: int) -> int:
        """Return the earliest time at which the message may appear in its topic."""
        if self.kind == "level":
            return put_ms + LEVEL_MINUTES[self.schedule] * MINUTE_MS
        return max(put_ms, self.schedule)

    def as_input(self) -> dict[str, Any]:
        half = {"transaction": True, "producer_group": "shop"}
        extras = {
            "level": {"delay_level": self.schedule},
            "timer": {"deliver_at_ms": self.schedule},
            "commit": half,
            "rollback": half,
        }
        return {"topic": TOPIC, "body": self.body, **extras.get(self.kind, {})}


def arrivals(options: SoakOptions, cycle: int) -> list[PlannedMessage]:
    """Return the messages that arrived since the previous cycle. Every fourth cycle finds none."""
    if cycle % 4 == 2:
        return []
    chance, messages = options.random(f"messages:{cycle}"), []
    for day in range(options.day_of(cycle - 1) + 1 if cycle else 0, options.day_of(cycle) + 1):
        for number in range(chance.randint(15, 25)):
            kind = chance.choice(["plain", "plain", "level", "timer", "timer", "commit", "rollback"])
            handling = chance.choice(["ok", "ok", "ok", "flaky", "poison"])
            # Timers fall five seconds before or after a day's delivery time, and many outlive the retention period.
            delay_ms = chance.randint(0, 3 * options.retention_days) * DAY_MS + STAGE_MS
            timer_ms = min(options.start_ms(cycle) + delay_ms, options.end_ms - MINUTE_MS)
            schedules = {"level": list(LEVEL_MINUTES), "timer": [timer_ms - 5_000, timer_ms + 5_000]}
            messages.append(
                PlannedMessage(day, number, kind, handling, chance.choice(schedules.get(kind, [0])))
            )
    return messages


def other_groups(options: SoakOptions, cycle: int) -> list[str]:
    """Return the groups whose turn it is. After all have joined, one returns per cycle, usually to expired offsets."""
    groups = [f"group-{number}" for number in range(options.groups)]
    if cycle < options.ramp_up_cycles:
        return groups[cycle :: options.ramp_up_cycles]
    if cycle == options.cycles - 1:
        return []  # its group returns in the closing steps, after the last retention
    return [options.random(f"group:{cycle}").choice(groups)]
