"""Every value of the recorded feeds equals the database, in one refresh and in several."""

import random
from itertools import pairwise

import pytest

from commitlake import Store
from tests.lake.feeds.recordings import NAMES, recording

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", NAMES)
def test_tables_equal_the_database(harness, name):
    """The UTC recording is applied in one refresh, and the others in three."""
    feed, one = recording(name), harness()
    store, to, rows = Store(one.store.spark, one.store.uri), one.directory / "lake", feed.log_rows()
    cuts = [] if name.startswith("canal-utc") else sorted(random.Random(name).sample(range(1, len(rows)), 2))
    for start, end in pairwise([0, *cuts, len(rows)]):
        one.append(*rows[start:end])
        result = store.materialize(f"{feed.name}*", to=to, changes=feed.changes, time_zone=feed.time_zone)
    feed.assert_matches(to, result)
