"""A complete erasure leaves no value in a target's Delta log, whatever other tools have done to it."""

from pathlib import Path

import pytest
from deltalake import DeltaTable

from commitlake.pipelines.maintenance.erase import target_history
from commitlake.pipelines.maintenance.erase.target_history import delete_history, names_deleted_values
from commitlake.pipelines.storage.store.sql_text import delta_table
from tests.lake.scenario import TOPIC, Scenario
from tests.maintenance.erase.scan import files_with

pytestmark = pytest.mark.slow

MARKER, SCHEMA = "zqalice", "id INT, name STRING"
ALICE, BOB = {"id": 1, "name": MARKER}, {"id": 2, "name": "bob"}


def test_other_tools_and_partitions_leave_no_value(harness, tmp_path):
    plain = Scenario(harness(), SCHEMA)
    deleted, hidden, compacted, partitioned = others = [
        Scenario(plain.harness, to=str(tmp_path / name))
        for name in ("deleted", "hidden", "compacted", "by-name")
    ]
    plain.put(ALICE, BOB)
    for target in (plain, deleted, hidden, compacted):
        target.materialize("--select", "id, name")
    partitioned.materialize("--select", "id, name", "--upsert-key", "id", "--partition-by", "name")
    plain.append({"id": 2, "name": "robert"})  # empties a partition
    plain.api.materialize()

    sql = plain.store.spark.sql
    DeltaTable(deleted.to).delete(f"name = '{MARKER}'")
    sql(f"ALTER TABLE {delta_table(hidden.to)} SET TBLPROPERTIES (delta.enableDeletionVectors = true)")
    sql(f"DELETE FROM {delta_table(hidden.to)} WHERE id = 1")
    sql(
        f"ALTER TABLE {delta_table(compacted.to)} SET TBLPROPERTIES (delta.dataSkippingStatsColumns = 'name')"
    )
    DeltaTable(compacted.to).optimize.compact()
    assert any(file.fields.get("deletionVector") for file in hidden.target.version.all_files())
    for target in (deleted, compacted, partitioned):
        assert any(name.startswith("_delta_log") for name in files_with(MARKER, target.to))

    result = plain.api.erase(f"name = '{MARKER}'", "ticket 1", topic=TOPIC, purge=True)
    assert (result.state, result.waiting_for) == ("complete", ())
    assert (files_with(MARKER, tmp_path), list(tmp_path.rglob(f"*{MARKER}*"))) == (["input-1.jsonl"], [])
    assert Path(plain.to, "_delta_log", f"{0:020}.json").exists()

    plain.append({"id": 3, "name": "carol"})
    assert plain.api.materialize().written == 5
    assert partitioned.state("id", "name") == {2: "robert", 3: "carol"}
    assert deleted.values("name") == compacted.values("name") == ["bob", "robert", "carol"]
    assert sorted(row.name for row in hidden.target.rows.collect()) == ["bob", "carol", "robert"]
    assert not any(names_deleted_values(target.target) for target in others)


def test_interrupted_deletion_restores_the_retention(harness, monkeypatch):
    orders, name = Scenario(harness(), SCHEMA), "delta.deletedFileRetentionDuration"
    orders.append(BOB)
    orders.materialize()
    set_properties = target_history.set_properties
    set_properties(orders.store.spark, orders.to, orders.to, {name: "interval 9 days"})
    before = orders.target.version.metadata["configuration"]

    def set_then_stop(*arguments):
        set_properties(*arguments)
        raise InterruptedError

    monkeypatch.setattr(target_history, "set_properties", set_then_stop)
    with pytest.raises(InterruptedError):
        delete_history(orders.target)
    monkeypatch.setattr(target_history, "set_properties", set_properties)
    delete_history(orders.target)
    assert (orders.target.version.metadata["configuration"], orders.values("name")) == (before, ["bob"])
