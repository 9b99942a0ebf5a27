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


def assign(weights, count):
    """Map each file to a shard from 1 to `count`, heaviest first. Files stay whole, because their tests share fixtures."""
    loads, shards = dict.fromkeys(range(1, count + 1), 0), {}
    for file in sorted(weights, key=lambda file: (-weights[file], file)):
        shards[file] = min(loads, key=loads.get)
        loads[shards[file]] += weights[file]
    return shards


def select(items, wanted):
    """Return the tests of `wanted`, a comma-separated list of `core` and `N/COUNT`."""
    files = {
        item: item.nodeid.partition("::")[0]
        for item in items
        if (marks := {mark.name for mark in item.iter_markers()}) & {"slow", "nightly"}
        and "install" not in marks
    }
    core = {item for item in files if item.nodeid.startswith(CORE) and not item.get_closest_marker("nightly")}
    weights = Counter()
    for item in files.keys() - core:
        weights[files[item]] += NIGHTLY_WEIGHT if item.get_closest_marker("nightly") else 1
    chosen = set()
    for name in wanted.split(","):
        number, _, count = name.partition("/")
        if name == "core":
            chosen |= core
        elif number.isdigit() and count.isdigit() and 1 <= int(number) <= int(count):
            shards = assign(weights, int(count))
            chosen |= {item for item in files.keys() - core if shards[files[item]] == int(number)}
        else:
            raise pytest.UsageError(f"--shard is {name!r}; expected core or N/COUNT, such as 3/12")
    return [item for item in items if item in chosen]
