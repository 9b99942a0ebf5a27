"""Split the slow and nightly tests into a core set, which every CI run executes, and shards."""

from collections import Counter

import pytest

CORE = (
    "tests/api/",
    "tests/test_quickstart.py",
    "tests/test_tutorial.py",
    "tests/storage/store/test_formats.py",
    "tests/brokers/broker_files/test_golden_stores.py",
    "tests/brokers/remoting/test_round_trip.py",
)
# A nightly test takes about as long as this many slow ones.
NIGHTLY_WEIGHT = 4
# A file's tests run in one process, so more nightly tests than this would determine a shard's duration.
NIGHTLY_PER_PART = 4


def assign(weights, count):
    """Map each part to a shard from 1 to `count`, heaviest first."""
    loads, shards = dict.fromkeys(range(1, count + 1), 0), {}
    for part in sorted(weights, key=lambda part: (-weights[part], part)):
        shards[part] = min(loads, key=loads.get)
        loads[shards[part]] += weights[part]
    return shards


def parts_of(items):
    """Map each test to a part of its file. A file stays whole for its fixtures, unless it has many nightly tests."""
    parts, nightly = {}, Counter()
    for item in items:
        file, number = item.nodeid.partition("::")[0], 0
        if item.get_closest_marker("nightly"):
            number = nightly[file] // NIGHTLY_PER_PART
            nightly[file] += 1
        parts[item] = (file, number)
    return parts


def select(items, wanted):
    """Return the tests of `wanted`, a comma-separated list of `core` and `N/COUNT`."""
    parts = parts_of(
        item
        for item in items
        if (marks := {mark.name for mark in item.iter_markers()}) & {"slow", "nightly"}
        and "install" not in marks
    )
    core = {item for item in parts if item.nodeid.startswith(CORE) and not item.get_closest_marker("nightly")}
    weights = Counter()
    for item in parts.keys() - core:
        weights[parts[item]] += NIGHTLY_WEIGHT if item.get_closest_marker("nightly") else 1
    chosen = set()
    for name in wanted.split(","):
        number, _, count = name.partition("/")
        if name == "core":
            chosen |= core
        elif number.isdigit() and count.isdigit() and 1 <= int(number) <= int(count):
            shards = assign(weights, int(count))
            chosen |= {item for item in parts.keys() - core if shards[parts[item]] == int(number)}
        else:
            raise pytest.UsageError(f"--shard is {name!r}; expected core or N/COUNT, such as 3/24")
    return [item for item in items if item in chosen]
