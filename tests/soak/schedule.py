"""The steps of a simulation, and the crashes injected into them."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tests.soak.workload import MAIN_GROUP, MINUTE_MS, STAGE_MS, START_MS, SoakOptions, other_groups

# The jobs that every cycle runs, with the approximate number of commits during which each can crash.
JOB_COMMITS = {
    "put": 3,
    "run_cycle": 8,
    "consume": 5,
    "replicate": 6,
    "maintain": 8,
    "erase": 3,
}
# Long enough for a crashed job's queue locks to expire, and for its transaction checks to be due again.
RETRY_DELAY_MS = 4 * MINUTE_MS


@dataclass(frozen=True)
class Step:
    """One call of the `Simulation` method named `action`.

    Attributes:
        now_ms: The simulated clock.
        crash: "SIGKILL" or "abort", if the first attempt is to crash.
    """

    cycle: int
    action: str
    now_ms: int
    group: str | None = None
    crash: str | None = None

    def retried(self, times: int) -> Step:
        """Return the step as a scheduler would retry it: a little later, but before the next stage."""
        delay_ms = min(times * RETRY_DELAY_MS, STAGE_MS - MINUTE_MS)
        return replace(self, now_ms=self.now_ms + delay_ms, crash=None) if times else self


def plan_steps(options: SoakOptions) -> list[Step]:
    """Return all steps in order, with crashes assigned to random jobs."""
    steps, chance = list(_steps(options)), options.random("crashes")
    jobs = [
        step
        for step in steps
        # Only one other group per cycle is eligible, or their many runs would attract most crashes.
        if step.action in JOB_COMMITS
        and step.group in (None, MAIN_GROUP, *other_groups(options, step.cycle)[:1])
    ]
    chance.shuffle(jobs)
    killed = [step for step in jobs if step.cycle < options.ramp_up_cycles][: options.kills]
    aborted = [step for step in jobs if step not in killed][: options.aborts]
    crashes = dict.fromkeys(killed, "SIGKILL") | dict.fromkeys(aborted, "abort")
    return [replace(step, crash=crashes.get(step)) for step in steps]


def _steps(options: SoakOptions) -> Iterator[Step]:
    yield Step(0, "create", START_MS)
    for cycle in range(options.cycles):
        put_ms, deliver_ms, consume_ms, maintain_ms, later_ms = (
            options.start_ms(cycle) + stage * STAGE_MS for stage in range(5)
        )
        yield Step(cycle, "arrive", put_ms)
        yield Step(cycle, "put", put_ms)
        yield Step(cycle, "run_cycle", deliver_ms)
        yield Step(cycle, "consume", consume_ms, MAIN_GROUP)
        yield from (
            Step(cycle, action, maintain_ms)
            for action in ("observe", "erase", "replicate", "maintain", "measure_heap")
        )
        if cycle == options.cycles - 1:
            yield Step(cycle, "vacuum", later_ms)
        elif options.day_of(cycle) // 30 < options.day_of(cycle + 1) // 30:
            yield from (Step(cycle, action, later_ms) for action in ("vacuum", "validate", "report"))
        yield from (Step(cycle, "consume", later_ms, group) for group in other_groups(options, cycle))
        yield Step(cycle, "observe", later_ms)
    yield from _closing_steps(options)


def _closing_steps(options: SoakOptions) -> Iterator[Step]:
    """Deliver every remaining timer and retry, so that each message's fate can be checked.

    Retention comes first. It deletes a segment only after the slave has the timers that the previous run moved out of it,
    so a run of two cycles would otherwise delete nothing.
    """
    actions = ("replicate", "maintain", "put", "run_cycle", "consume", "replicate", "validate", "report")
    for stage, action in enumerate((*actions, "observe_replica", "observe")):
        group = other_groups(options, options.cycles)[0] if action == "consume" else None
        yield Step(options.cycles, action, options.end_ms + stage * STAGE_MS, group)
