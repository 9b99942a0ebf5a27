"""A table with deletion vectors keeps its rows through the faults of Trino and delta-rs."""

import json
import shutil
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from commitlake.pipelines.engine.spark_internals.delta_checkpoints import LogFiles
from commitlake.pipelines.engine.spark_internals.delta_commits import DeltaCommit
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction, TableState
from commitlake.pipelines.engine.spark_internals.delta_log import forget_logs
from commitlake.pipelines.lake.targets import target
from commitlake.pipelines.lake.targets.deletion_vectors import (
    COPIES_DIRECTORY,
    ENDING_PROPERTY,
    VECTORS_PROPERTY,
    marked_rows,
    vector_files,
)
from commitlake.pipelines.lake.targets.foreign_damage import plan_repair
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.maintain.targets import maintain_targets
from commitlake.pipelines.storage.store.table_commit import set_properties
from tests.lake import trino
from tests.lake.feeds.messages import Feed, person
from tests.lake.feeds.recordings import apart_from_start
from tests.lake.marking import (
    as_released,
    expected_rows,
    marked_table,
    marking_small_tables,
    scan,
    set_statuses,
    vacuum_as_delta_rs_1_6,
)
from tests.lake.test_other_engines import refusal


def data_file(path, rows, marked=0):
    vector = {"storageType": "u", "pathOrInlineDv": "a" * 20, "cardinality": marked} if marked else None
    return AddAction({"path": path, "stats": json.dumps({"numRecords": rows}), "deletionVector": vector})


def foreign_commit(removed, added, changes_rows=False):
    actions = [{"remove": {"path": path, "dataChange": changes_rows}} for path in removed]
    return DeltaCommit(
        1, [*actions, *({"add": {**file.fields, "dataChange": changes_rows}} for file in added)]
    )


MARKED, COMPACTED = data_file("a", 10, marked=2), data_file("b", 8)
OURS = TableState({"a": MARKED}, {"hash": 3})
OPTIMIZE = foreign_commit("a", [COMPACTED])


@pytest.mark.parametrize(
    ("commits", "found", "added", "removed", "is_exact"),
    [
        ([OPTIMIZE], [COMPACTED], "", "", True),
        ([OPTIMIZE], [MARKED, COMPACTED], "", "a", True),
        ([], [], "a", "", True),
        ([], [data_file("a", 10)], "a", "a", True),
        ([foreign_commit("a", [data_file("a", 10, 3)], True)], [data_file("a", 10, 3)], "", "", True),
        ([foreign_commit("a", [data_file("b", 10)])], [data_file("b", 10)], "a", "b", False),
        ([OPTIMIZE, foreign_commit("ab", [data_file("c", 16)])], [data_file("c", 16)], "a", "c", False),
    ],
    ids=["intact", "doubled", "dropped", "unmarked", "deletion", "miscounted", "doubled and compacted"],
)
def test_repair_of_files(commits, found, added, removed, is_exact):
    repair = plan_repair(OURS, commits, found, OURS.transactions)
    names = ("".join(file.name for file in files) for files in (repair.added, repair.removed))
    assert (*names, repair.is_exact, repair.is_needed) == (added, removed, is_exact, bool(added or removed))


def test_repair_of_transaction_versions():
    assert plan_repair(OURS, [], [MARKED], {"hash": 9}).versions == {"hash": 3}


def rows(orders):
    return sorted((row["id"], row["status"]) for row in scan(orders.to).to_pylist())


def optimize(table, choose=marked_rows):
    trino.optimize_marked(table.uri, table.version, [file for file in table.files if choose(file)])


@pytest.mark.slow
def test_trinos_checkpoints_lose_nothing(harness):
    orders = marked_table(harness())
    position = orders.target.position
    trino.checkpoint(orders.to)
    assert rows(orders) == expected_rows({})

    for commit in Path(orders.to, "_delta_log").glob("0*.json"):
        commit.write_text(as_released(commit.read_text()))
        commit.with_name(f".{commit.name}.crc").unlink(missing_ok=True)
    forget_logs(orders.store.spark)
    target.change_target(orders.store.spark, orders.to, commit_version(9))
    target.change_target(orders.store.spark, orders.to, commit_version(3))
    trino.checkpoint(orders.to)
    assert (rows(orders), orders.target.version.transaction_version("hash")) == ([(1, "paid")], 9)
    orders.api.materialize()
    assert (rows(orders), orders.target.version.transaction_version("hash")) == (expected_rows({}), 3)
    assert (orders.target.position, orders.target.foreign_changes()) == (position, [])


def commit_version(number):
    def commit(change):
        change.versions["hash"] = number
        change.commit()

    return commit


@pytest.mark.slow
def test_rows_that_trino_doubles_are_removed_or_stop_the_table(harness, monkeypatch):
    orders, commit_change = marked_table(harness()), target.commit_change

    def optimize_first(*arguments, **options):
        monkeypatch.undo()
        optimize(orders.target)
        assert len(rows(orders)) == 19 + 18
        return commit_change(*arguments, **options)

    monkeypatch.setattr(target, "commit_change", optimize_first)
    set_statuses(orders, {20: "new"})
    assert rows(orders) == expected_rows({20: "new"})

    set_statuses(orders, {2: "gone"})
    optimize(orders.target)
    optimize(orders.target, lambda file: True)
    for _ in range(2):
        assert "duplicated rows" in refusal(orders.api.materialize)
    assert rows(orders) == expected_rows({20: "new", 2: "gone"})
    set_statuses(orders, {3: "paid"}, rebuild=True)
    assert (rows(orders), orders.target.foreign_changes()) == (
        expected_rows({20: "new", 2: "gone", 3: "paid"}),
        [],
    )


@pytest.mark.slow
def test_feed_continues_after_trino_doubles_rows(harness):
    feed, people = Feed(harness()), [(key, "a") for key in range(20)]
    table = f"{feed.to}/shop/t"
    with marking_small_tables():
        for change in (person("INSERT", *people), person("DELETE", people[0])):
            feed.append(change)
            feed.refresh(deletion_vectors=True)
        optimize(Target(feed.store.spark, table))
        feed.append(person("DELETE", people[1]))
        assert [each.status for each in apart_from_start(feed.refresh())] == ["ok"]
    assert sorted(scan(table)["id"].to_pylist()) == list(range(2, 20))


@pytest.mark.slow
def test_vectors_are_restored_after_a_full_vacuum(harness):
    orders = marked_table(harness())
    copies = Path(orders.to, COPIES_DIRECTORY)
    vacuum_as_delta_rs_1_6(orders.to)
    set_statuses(orders, {19: "new"})
    assert rows(orders) == expected_rows({})
    assert [file.name for file in copies.glob("*.bin")] == vector_files(orders.target.files)

    shutil.rmtree(copies)  # as release 0.5 wrote the table
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("commitlake.pipelines.lake.targets.layout.Layout.untidy", lambda layout: [])
        maintain_targets(orders.context, dry_run=False)
        vacuum_as_delta_rs_1_6(orders.to)
        maintain_targets(orders.context, dry_run=False)
    assert rows(orders) == expected_rows({})

    shutil.rmtree(copies)
    vacuum_as_delta_rs_1_6(orders.to)
    refusal(orders.api.materialize)
    assert "deletion_vector_" in refusal(lambda: orders.api.materialize(to=orders.to, rebuild=True))


def checkpointed_vectors(orders):
    name, _ = orders.target.version.checkpoint()[1][0]
    adds = pq.read_table(Path(orders.to, "_delta_log", name))["add"].drop_null().to_pylist()
    return sum(add["deletionVector"] is not None for add in adds)


@pytest.mark.slow
@pytest.mark.parametrize("is_released", [False, True], ids=["switched off", "switched off by 0.5"])
def test_property_stays_until_no_checkpoint_has_vectors(harness, is_released):
    orders = marked_table(harness())
    orders.target.version.write_checkpoint()
    orders.api.materialize(to=orders.to, deletion_vectors=False)
    assert (orders.target.version.table_property(VECTORS_PROPERTY), checkpointed_vectors(orders)) == (
        "true",
        1,
    )
    if is_released:
        properties = {VECTORS_PROPERTY: "false", ENDING_PROPERTY: None}
        set_properties(orders.store.spark, orders.to, orders.to, properties)
    maintain_targets(orders.context, dry_run=False)
    assert (orders.target.version.table_property(VECTORS_PROPERTY), checkpointed_vectors(orders)) == (
        "false",
        0,
    )
    assert LogFiles(orders.store.spark, orders.to).hinted_version() == orders.target.version.checkpoint()[0]
    assert rows(orders) == expected_rows({})
