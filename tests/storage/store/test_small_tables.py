"""Small tables are replaced whole in one file, and only if their rows change."""

import pytest

from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig, read_groups
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import FLOORS, SUBSCRIPTION_GROUPS

pytestmark = pytest.mark.quick


def test_unchanged_rows_are_not_written(store: StoreTables) -> None:
    at = store.snapshot()
    groups = read_groups(at)
    assert write_if_changed(at, SUBSCRIPTION_GROUPS, groups, dict(reversed(groups.items()))) == ()


def test_table_is_replaced_from_dataclasses_or_mappings(store: StoreTables) -> None:
    def plan(at: Snapshot) -> Plan:
        groups = {"b": SubscriptionGroupConfig("b", retry_max_times=3), "a": SubscriptionGroupConfig("a")}
        floors = {name: {"follower": name, "position": 7} for name in ("half", "dispatch")}
        return Plan(
            (
                *write_if_changed(at, SUBSCRIPTION_GROUPS, read_groups(at), groups),
                *write_if_changed(at, FLOORS, {}, floors),
            )
        )

    commit(store, plan)
    at = store.snapshot()
    assert [(row.group, row.retry_max_times) for row in at.rows(SUBSCRIPTION_GROUPS)] == [("a", 16), ("b", 3)]
    assert [tuple(row) for row in at.rows(FLOORS)] == [("dispatch", 7), ("half", 7)]
    assert (at.file_count(SUBSCRIPTION_GROUPS), at.file_count(FLOORS)) == (1, 1)
