"""Every value of the recorded feeds equals the database, in one refresh and in several."""

import random

import pytest

from commitlake import Store
from tests.lake.feeds.recordings import NAMES, recording

pytestmark = pytest.mark.slow


def refresh_after_each(harness, feed, batches):
    store, to = Store(harness.store.spark, harness.store.uri), harness.directory / "lake"
    for rows in batches:
        harness.append(*rows)
        result = store.materialize(f"{feed.name}*", to=to, changes=feed.changes, time_zone=feed.time_zone)
    feed.assert_matches(to, result)


@pytest.mark.parametrize("name", NAMES)
def test_one_refresh(harness, name):
    feed = recording(name)
    refresh_after_each(harness(), feed, [feed.log_rows()])


@pytest.mark.parametrize("name", [name for name in NAMES if not name.startswith("canal-utc")])
def test_split(harness, name):
    feed = recording(name)
    rows = feed.log_rows()
    first, second = sorted(random.Random(name).sample(range(1, len(rows)), 2))
    refresh_after_each(harness(), feed, [rows[:first], rows[first:second], rows[second:]])
