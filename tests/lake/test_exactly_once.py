"""Interrupted and concurrent refreshes, and deletions beside a refresh."""

import pytest
from deltalake import DeltaTable

from commitlake.pipelines.lake.deletion import delete_messages
from commitlake.pipelines.lake.operation import materialize
from commitlake.pipelines.lake.targets.registry import owned_targets
from commitlake.pipelines.lake.targets.target import TargetChange
from commitlake.pipelines.storage.store import table_commit
from tests.lake.scenario import TOPIC, Scenario
from tests.races import killed_at

pytestmark = pytest.mark.slow


def before_next_commit(monkeypatch, action):
    """Run `action` once, after a change has written its files and before it commits."""
    commit = TargetChange.commit

    def overtaken(change, *arguments):
        monkeypatch.setattr(TargetChange, "commit", commit)
        action()
        commit(change, *arguments)

    monkeypatch.setattr(TargetChange, "commit", overtaken)


@pytest.fixture
def orders(harness):
    scenario = Scenario(harness(), "id INT")
    scenario.append({"id": 1})
    return scenario


def test_deletion_makes_a_running_refresh_start_again(orders, monkeypatch):
    (second,) = orders.append({"id": 2})
    orders.materialize("--select", "explode(array(id, -id)) AS n")
    orders.append({"id": 3})
    offsets = orders.store.spark.createDataFrame([(second.physical_offset,)], "physical_offset long")
    (target,) = owned_targets(orders.store.snapshot())
    assert [delete_messages(orders.store, target.uri, offsets) for _ in range(2)] == [2, 0]

    def delete_nothing():
        assert delete_messages(orders.store, target.uri, offsets) == 0
        orders.append({"id": 4})

    before_next_commit(monkeypatch, delete_nothing)
    assert orders.materialize()["written"] == 4
    assert sorted(orders.values("n")) == [-4, -3, -1, 1, 3, 4]


def test_interrupted_and_concurrent_runs(orders, monkeypatch):
    before_next_commit(monkeypatch, lambda: materialize(orders.context, TOPIC, to=orders.to))
    assert orders.materialize()["written"] == 0  # lost the race to create the table

    orders.append({"id": 2})

    def refresh_further():
        orders.append({"id": 3})
        assert materialize(orders.context, to=orders.to).written == 2
        orders.append({"id": 4})

    before_next_commit(monkeypatch, refresh_further)
    assert orders.materialize()["written"] == 1
    assert orders.data_files() == set(DeltaTable(orders.to).file_uris())

    orders.append({"id": 5})
    with killed_at(monkeypatch, table_commit, "commit_after"):
        assert orders.run().exit_status == 9
    assert orders.values("id") == [1, 2, 3, 4]

    commit = table_commit.commit_after

    def lose_reply(*arguments):
        commit(*arguments)
        raise ConnectionError

    with monkeypatch.context() as patched:
        patched.setattr(table_commit, "commit_after", lose_reply)
        assert orders.materialize()["written"] == 1
    assert orders.materialize()["written"] == 0
    assert orders.values("id") == [1, 2, 3, 4, 5]
