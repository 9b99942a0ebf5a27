"""The soak's checker detects each kind of fault. A short soak runs in tests/s3/test_soak.py."""

import json
from collections import defaultdict
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from tests.soak.checker import Evidence, Observation, violations
from tests.soak.journal import Journal
from tests.soak.report import MUST_LEVEL_OFF, build_report
from tests.soak.schedule import plan_steps
from tests.soak.service_soak import message_violations
from tests.soak.sync_soak import MAX_GROWTH, growth, held_bytes
from tests.soak.workload import DAY_MS, MAIN_GROUP, START_MS, TOPIC, PlannedMessage, SoakOptions

DUE_MS = START_MS + 60_000
TIMER = PlannedMessage(0, 0, "timer", "ok", DUE_MS)
PARKED = {
    "physical_offset": 0, "topic": "timers", "queue_id": 0, "queue_offset": 0, "store_timestamp": START_MS,
    "source_offset": None, "reconsume_times": 0, "body": TIMER.body,
}  # fmt: skip
DELIVERED = PARKED | {"physical_offset": 100, "topic": TOPIC, "store_timestamp": DUE_MS, "source_offset": 0}
LOG = [PARKED, DELIVERED]


def cycle(log: list[Any], calls: int, *, day: int = 0, attempts: int = 1) -> Observation:
    jobs = (("run_cycle", None), ("consume", MAIN_GROUP), ("maintain", None))
    steps = [
        {"action": action, "group": group, "now_ms": DUE_MS + day * DAY_MS + index, "attempts": attempts}
        for index, (action, group) in enumerate(jobs)
    ]
    return Observation(log, steps, [{"group": MAIN_GROUP, "body": log[0]["body"], "attempt": 0}] * calls)


def categories(
    cycles: list[Observation], message: PlannedMessage = TIMER, replica_log: Any = None
) -> set[str]:
    found = violations([message], Evidence(cycles, 2 * DAY_MS, replica_log))
    return {violation.partition(":")[0] for violation in found}


@pytest.mark.parametrize(
    ("cycles", "expected"),
    [
        ([cycle(LOG, 1)], set()),
        ([cycle([PARKED], 0)], {"lost"}),
        ([cycle(LOG, 0)], {"lost"}),
        ([cycle(LOG, 2)], {"duplicated"}),
        ([cycle(LOG, 2, attempts=2)], set()),
        ([cycle(LOG, 1), cycle(LOG, 1, day=1, attempts=2)], {"duplicated"}),
        ([cycle([*LOG, DELIVERED | {"physical_offset": 200, "queue_offset": 1}], 1)], {"duplicated"}),
        ([cycle([PARKED, DELIVERED | {"store_timestamp": DUE_MS - 1}], 1)], {"early"}),
        ([cycle([PARKED, DELIVERED | {"store_timestamp": DUE_MS + 1}], 1)], {"late"}),
        ([cycle([PARKED, DELIVERED | {"queue_offset": 1}], 1)], {"gap"}),
        ([cycle(LOG, 1), cycle([DELIVERED], 0, day=1)], {"lost"}),
        ([cycle(LOG, 1), cycle([DELIVERED], 0, day=2)], set()),
    ],
)
def test_checker_detects_faults(cycles: list[Observation], expected: set[str]) -> None:
    assert categories(cycles) == expected


@pytest.mark.parametrize(("day", "is_lost"), [(3, True), (4, False)])
def test_checker_detects_retention_that_does_not_wait(day: int, is_lost: bool) -> None:
    unread = DELIVERED | {"physical_offset": 200, "queue_offset": 1, "body": "0:1:plain:ok"}
    evidence = Evidence([cycle([*LOG, unread], 1), cycle(LOG, 0, day=day)], 2 * DAY_MS)
    assert any("before a group had read it" in each for each in violations([TIMER], evidence)) == is_lost


def test_checker_detects_missing_retry() -> None:
    flaky = replace(TIMER, handling="flaky")
    log = [row | {"body": flaky.body} for row in LOG]
    assert categories([cycle(log, 1)], flaky) == set()
    assert categories([cycle(log, 1), cycle(log, 0, day=1)], flaky) == {"lost"}


def test_checker_detects_faults_in_erasures() -> None:
    blank = [row | {"body": "\0" * len(TIMER.body)} for row in LOG]
    step = {"action": "erase", "group": None, "now_ms": DUE_MS + 9, "result": {"number": TIMER.number}}

    def erased(log: list[Any]) -> list[Observation]:
        return [cycle(LOG, 1), Observation(log, [step], [])]

    assert categories(erased(blank), replica_log=blank) == set()
    assert categories(erased(blank), replica_log=LOG) == {"replica"}
    assert categories(erased([PARKED, blank[1]])) == {"kept"}
    assert categories([cycle(LOG, 1), Observation(blank, [], [])]) == {"lost"}


def test_checker_detects_incomplete_replica() -> None:
    assert categories([cycle(LOG, 1)], replica_log=[PARKED]) == {"replica"}


@pytest.mark.parametrize(("last_growing_cycle", "expected"), [(5, 0), (100, len(MUST_LEVEL_OFF))])
def test_full_run_must_level_off(tmp_path: Path, last_growing_cycle: int, expected: int) -> None:
    journal = Journal.create(tmp_path, SoakOptions("unused"))
    assert build_report(journal)["violations"][0].startswith("unfinished")
    for step in plan_steps(journal.options):
        size = min(step.cycle, last_growing_cycle) + 1
        result = {"heap_mb": size, "files": size, "log": "none", "calls": 0, "number": 0}
        journal.append("steps", **asdict(step), attempts=1, seconds=size, cpu_seconds=size, result=result)
    assert sum(found.startswith("growth") for found in build_report(journal)["violations"]) == expected


@pytest.mark.parametrize("name", MAX_GROWTH)
def test_sync_run_must_level_off(name: str) -> None:
    def rounds(last_growing: int) -> list[dict[str, int]]:
        return [{name: min(number, last_growing) + 1} if number % 2 else {} for number in range(90)]

    assert growth(rounds(20), is_judged=True) == ({name: [16, 21, 21]}, [])
    assert growth(rounds(90), is_judged=True)[1] == [f"growth: {name} does not level off"]
    assert growth(rounds(90), is_judged=False)[1] == []


def test_held_bytes_are_those_of_removed_files_on_disk(tmp_path: Path) -> None:
    (tmp_path / "_delta_log").mkdir()
    actions = [{"remove": {"path": "held", "size": 5}}, {"remove": {"path": "deleted", "size": 7}}]
    (tmp_path / "_delta_log" / "1.json").write_text("\n".join(map(json.dumps, actions)))
    for name in ("held", "current"):
        (tmp_path / name).touch()
    assert held_bytes(tmp_path) == (5, 12)


@pytest.mark.parametrize(
    ("stored", "orderly", "expected"),
    [
        ({}, [0, 0, 1, 2, 3, 5, 4], []),
        ({"%DLQ%orderly": [1]}, [0, 2, 3, 4, 5], []),
        ({}, [0, 2, 3, 4, 5], ["group orderly has lost [1]"]),
        ({}, [5, 0, 1, 2, 3, 4], ["key 0 was consumed out of order"]),
        ({"orders": [*range(6), 5]}, range(6), ["the topic does not have each message exactly once"]),
    ],
)
def test_service_checker_detects_faults(stored, orderly, expected):
    topics = defaultdict(list, {"orders": range(6)} | stored)
    assert list(message_violations(6, topics, {"orderly": orderly})) == expected
