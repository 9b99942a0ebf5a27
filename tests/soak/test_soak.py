"""A short soak, and proof that its checker detects each kind of fault."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.soak.checker import Evidence, levels_off, violations
from tests.soak.supervisor import run_soak
from tests.soak.workload import DAILY_GROUP, DAY_MS, START_MS, TOPIC, PlannedMessage, SoakOptions

TIMER = PlannedMessage(0, 0, "timer", "ok", START_MS + 60_000)
PARKED = {
    "physical_offset": 0, "topic": "timers", "queue_id": 0, "queue_offset": 0, "store_timestamp": START_MS,
    "due_ms": TIMER.due_ms, "source_offset": None, "reconsume_times": 0, "body": TIMER.body,
}  # fmt: skip
DELIVERED = PARKED | {
    "physical_offset": 100,
    "topic": TOPIC,
    "store_timestamp": TIMER.due_ms,
    "due_ms": None,
    "source_offset": 0,
}
CALL = {"group": DAILY_GROUP, "body": TIMER.body, "attempt": 0}


def categories(message: PlannedMessage, log: list[Any], calls: int, **changes: Any) -> set[str]:
    evidence = replace(Evidence([log], log, log, [CALL] * calls, [[DAILY_GROUP]]), **changes)
    return {violation.partition(":")[0] for violation in violations([message], evidence)}


@pytest.mark.parametrize(
    ("log", "calls", "expected"),
    [
        ([PARKED, DELIVERED], 1, set()),
        ([PARKED], 0, {"lost"}),
        ([PARKED, DELIVERED], 0, {"lost"}),
        ([PARKED, DELIVERED], 2, {"duplicated"}),
        ([PARKED, DELIVERED, DELIVERED | {"physical_offset": 200, "queue_offset": 1}], 1, {"duplicated"}),
        ([PARKED, DELIVERED | {"store_timestamp": TIMER.due_ms - 1}], 1, {"early"}),
        ([PARKED, DELIVERED | {"queue_offset": 1}], 1, {"gap"}),
    ],
)
def test_checker_detects_faults(log: list[Any], calls: int, expected: set[str]) -> None:
    assert categories(TIMER, log, calls) == expected


def test_checker_detects_expired_pending_timer() -> None:
    later = replace(TIMER, due_ms=START_MS + DAY_MS)
    log = [PARKED | {"due_ms": later.due_ms}]
    assert categories(later, log, 0) == set()
    assert categories(later, log, 0, final_log=[]) == {"lost"}


def test_checker_detects_incomplete_replica() -> None:
    assert categories(TIMER, [PARKED, DELIVERED], 1, replica_log=[PARKED]) == {"replica"}


def test_linear_growth_does_not_level_off() -> None:
    assert not levels_off(range(90))
    assert levels_off([min(day, 30) for day in range(90)])


@pytest.mark.slow
def test_short_soak(tmp_path: Path) -> None:
    options = SoakOptions(str(tmp_path / "store"), days=3, groups=1, retention_days=1, kills=1)
    report = run_soak(options, tmp_path)
    assert report["violations"] == []
    assert (report["groups"], report["crashes"]["SIGKILL"]) == (2, 1)
    assert report["records_expired"] > 0
