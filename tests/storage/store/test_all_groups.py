"""A write that covers many consumer groups conflicts with the writes of each one."""

import pytest

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import ALL_GROUPS
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import CONSUMER_OFFSETS


@pytest.mark.parametrize("keys", [("g", ALL_GROUPS), (ALL_GROUPS, "g")])
def test_later_write_conflicts(store: StoreTables, keys: tuple[str, str]) -> None:
    snapshot = store.snapshot()
    rows = frame_of(store.spark, [{"group": "g", "topic": "T"}], CONSUMER_OFFSETS.columns)
    first, second = (
        snapshot.replace_partitions(CONSUMER_OFFSETS, rows, {"group": ["g"]}, key) for key in keys
    )
    commit(store, lambda _: Plan((first,)))
    with pytest.raises(CommitConflictError):
        commit(store, lambda _: Plan((second,)), attempts=1)
