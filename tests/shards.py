"""Divide the tests into sets. Every CI run executes `default`, `spark` and `core`, one engine's tests and a draw."""

import json
from collections import defaultdict
from functools import cache
from math import ceil
from pathlib import Path, PurePosixPath
from statistics import median

import pytest

# One scenario per feature that can lose data. They run with the engine settings that users have.
SCENARIOS = (
    "tests/scenarios/test_put.py::test_killed_put_resumes",
    "tests/messaging/delay/test_deliver_progress.py::test_deliver_killed_before_its_progress_commit_delivers_once[False]",
    "tests/messaging/consume/test_consume.py::test_failures_are_retried_then_dead_lettered",
    "tests/workflows/cycle/test_service.py::test_service_delivers_once_and_then_costs_nothing",
    "tests/messaging/transaction/test_transactions.py::test_end_resolves_the_newest_copy",
    "tests/maintenance/retention/test_expire.py::test_pending_messages_are_rolled_and_delivered_once",
    "tests/maintenance/erase/test_erase.py",
    "tests/replication/replicate/test_promote.py::test_old_master_rejoins_and_keeps_its_truncated_rows",
    "tests/brokers/archive/test_archive.py::test_kills_and_races_append_once",
    "tests/brokers/publish/test_publish.py::test_replay_resumes_and_sends_once",
    "tests/lake/test_exactly_once.py::test_interrupted_and_concurrent_runs",
    "tests/lake/feeds/test_recovery.py::test_interrupted_and_concurrent_runs",
    "tests/workflows/sync/test_kills.py::test_killed_rounds_apply_each_message_once",
    "tests/s3/test_commands.py::test_concurrent_put_deliver_and_consume",
)
# Besides the scenarios, the core set has these slow tests.
CORE = (
    "tests/api/",
    "tests/test_tutorial.py",
    "tests/storage/store/test_formats.py::test_released_",
    "tests/brokers/broker_files/test_golden_stores.py",
    "tests/brokers/remoting/test_round_trip.py",
    "tests/dags/test_airflow_versions.py::test_installed_dags_load[venv]",
)
NOT_CORE = ("tests/api/test_connect.py",)
# The install tests that each engine's set leaves out. `make test-install` runs them all. The Django recipe needs only one
# engine, and tests/api runs on the newest. The gateway's slow tests include the producer without dependencies.
LEFT_OUT = {
    "oldest": ("::TestNewest::", "::test_django_"),
    "newest": ("::TestOldest::", "::test_api_", "::test_producer_works_without_dependencies"),
}
# The mean duration of each file's slow, nightly and install tests, with their fixtures. `--record-seconds` updates it.
SECONDS_FILE = Path(__file__).with_name("shard_seconds.json")
# Typical durations of the short tests, which are not recorded.
PLAIN_TEST_SECONDS, SPARK_TEST_SECONDS, STORY_SECONDS = 0.1, 1.5, 20
# The tests with one of these markers are too long to run on every change.
LONG_MARKS = {"slow", "nightly", "install", "release"}
# A file's tests run in one process, so a longer file is divided for shards and draws. Each part repeats the fixtures.
PART_SECONDS = 300
# The number of pytest workers in the Makefile.
WORKERS = 2
SET_NAMES = "default, spark, core, oldest, newest or N/COUNT"


@cache
def recorded_seconds():
    return json.loads(SECONDS_FILE.read_text())


def mean_seconds(file):
    """Return a file's recorded mean. Without one, estimate it as the median of the nearest folder that has records."""
    recorded = recorded_seconds()
    if file in recorded:
        return recorded[file]
    folders = (
        [seconds for other, seconds in recorded.items() if other.startswith(f"{folder}/")]
        for folder in PurePosixPath(file).parents
    )
    return median(next(filter(None, folders), recorded.values()))


def record_seconds(reports):
    """Update the means of the files that ran, from the set-up, call and teardown reports of their tests."""
    files = defaultdict(list)
    for report in reports:
        files[file_of(report)].append(report)
    means = {
        file: ceil(sum(report.duration for report in ran) / len({report.nodeid for report in ran}))
        for file, ran in files.items()
    }
    merged = json.loads(SECONDS_FILE.read_text()) | means
    SECONDS_FILE.write_text(json.dumps(merged, indent=2, sort_keys=True) + "\n")


def file_of(test):
    return test.nodeid.partition("::")[0]


def marks_of(item):
    return {mark.name for mark in item.iter_markers()}


def is_short(item):
    return not marks_of(item) & LONG_MARKS


def is_default(item):
    """The default set has the short tests without Spark, the tables of expression cases and the stories."""
    return is_short(item) and (
        "spark" not in item.fixturenames or bool(marks_of(item) & {"expressions", "story"})
    )


def is_long(item):
    marks = marks_of(item)
    return bool(marks & {"slow", "nightly"}) and "install" not in marks


def is_core(item):
    is_listed = item.nodeid.startswith(CORE) and not item.nodeid.startswith(NOT_CORE)
    return (is_listed and not item.get_closest_marker("nightly")) or item.nodeid.startswith(SCENARIOS)


def shardable(items):
    """Return the slow and nightly tests outside the core set."""
    return [item for item in items if is_long(item) and not is_core(item)]


def expected_seconds(item):
    if not is_short(item):
        return mean_seconds(file_of(item))
    if "story" in marks_of(item):
        return STORY_SECONDS
    return PLAIN_TEST_SECONDS if is_default(item) else SPARK_TEST_SECONDS


def assign(weights, count):
    """Map each part to a shard from 1 to `count`, heaviest first."""
    loads, shards = dict.fromkeys(range(1, count + 1), 0), {}
    for part in sorted(weights, key=lambda part: (-weights[part], part)):
        shards[part] = min(loads, key=loads.get)
        loads[shards[part]] += weights[part]
    return shards


def parts_of(items, part_seconds=PART_SECONDS):
    """Return the tests by file and part number. A long file's tests take turns, because its longest ones are neighbours."""
    files, parts = defaultdict(list), defaultdict(list)
    for item in items:
        files[file_of(item)].append(item)
    for file, tests in files.items():
        count = ceil(sum(map(expected_seconds, tests)) / part_seconds)
        for index, item in enumerate(tests):
            parts[file, index % count].append(item)
    return parts


def select(items, wanted):
    """Return the tests in a comma-separated list of sets, such as `default,spark,3/10`."""
    parts = parts_of(shardable(items))
    weights = {part: sum(map(expected_seconds, tests)) for part, tests in parts.items()}
    chosen = set()
    for name in wanted.split(","):
        number, _, count = name.partition("/")
        if name == "default":
            chosen |= set(filter(is_default, items))
        elif name == "spark":
            chosen |= {item for item in items if is_short(item) and not is_default(item)}
        elif name == "core":
            chosen |= {item for item in items if is_long(item) and is_core(item)}
        elif name in LEFT_OUT:
            installing = (item for item in items if "install" in marks_of(item))
            chosen |= {item for item in installing if not any(part in item.nodeid for part in LEFT_OUT[name])}
        elif number.isdigit() and count.isdigit() and 1 <= int(number) <= int(count):
            shards = assign(weights, int(count))
            chosen |= {item for part, tests in parts.items() if shards[part] == int(number) for item in tests}
        else:
            raise pytest.UsageError(f"--shard is {name!r}; expected {SET_NAMES}, such as 3/10")
    return [item for item in items if item in chosen]
