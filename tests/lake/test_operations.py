"""Targets together with retention, compaction, monitoring, validation, replication and backups."""

import os
import shutil
from pathlib import Path

import pytest
from deltalake import DeltaTable

from commitlake.pipelines.lake import operation
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.maintenance.maintain import targets as maintained
from commitlake.pipelines.monitoring.report import targets
from commitlake.pipelines.monitoring.report.queries import run_queries
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from tests.harness import START_MS, StoreHarness
from tests.lake.scenario import DAY_MS, TOPIC, Scenario, expire_messages, expire_segments
from tests.maintenance.maintain.test_compact_and_vacuum import aged
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_replicate import slave_of
from tests.rows_read import rows_read

pytestmark = pytest.mark.slow

LATER_MS = START_MS + 10 * DAY_MS


def rows(*pairs):
    return [{"id": key, "status": status} for key, status in pairs]


def with_upsert_target(orders):
    current = Scenario(orders.harness, to=f"{orders.to}-current")
    orders.materialize()
    current.materialize("--upsert-key", "id")
    return current


def violations(orders):
    findings = orders.api.validate(suite="targets").findings
    return {finding.invariant.column: finding.broken for finding in findings if finding.broken}


@pytest.mark.nightly
def test_retention_waits_and_rebuild_keeps_expired_rows(harness):
    orders = Scenario(harness(mappedFileSizeCommitLog="1024", clockAheadMaxSec="0"), "id INT, status STRING")
    orders.put(*rows((0, "old")))
    current = with_upsert_target(orders)
    orders.put(*rows(*((key, "old") for key in range(1, 12))))
    orders.put(*rows((1, "new")), now=LATER_MS)
    orders.harness.job("dispatch", LATER_MS)

    orders.materialize()
    assert expire_segments(orders.harness, LATER_MS, hours=24) == 0
    current.materialize()
    assert orders.api.maintain(retention_hours=24, now_ms=LATER_MS).segments_expired > 0
    assert len(DeltaTable(orders.to).file_uris()) == 2  # one per day

    expected = dict.fromkeys(range(12), "old") | {1: "new"}
    assert 0 < orders.materialize("--rebuild")["written"] < 13
    current.materialize("--rebuild", "--select", "*, id * 2 AS twice")
    assert (orders.values("id"), current.state("id", "status")) == ([*range(12), 1], expected)
    assert orders.error("--rebuild", "--select", "id") == "TARGET_HAS_EXPIRED_ROWS"
    assert current.error("--rebuild", "--upsert-key", "status") == "TARGET_HAS_EXPIRED_ROWS"
    assert violations(orders) == {}


def test_cycle_monitoring_and_validation(harness):
    orders = Scenario(harness(), "id INT, status STRING")
    orders.put(*rows((1, "new")))
    current = with_upsert_target(orders)
    orders.put(*rows((1, "paid"), (2, "new")))
    orders.materialize()

    metrics = orders.api.metrics(now_ms=START_MS + 5_000).text
    for name, values in (("messages", ("0.0", "2.0")), ("seconds", ("0.0", "5.0"))):
        lines = [line for line in metrics.splitlines() if line.startswith(f"commitlake_target_lag_{name}")]
        assert tuple(line.split()[-1] for line in lines) == values
    snapshot = orders.store.snapshot()
    section = targets.targets(run_queries(snapshot, [targets.lag_query(target_statuses(snapshot))]), LATER_MS)
    assert [(row["uri"], row["lag"]) for row in section.tables[0].rows] == [(current.to, 2), (orders.to, 0)]
    assert len(section.warnings) == 1

    orders.store.spark.sql(f"DELETE FROM {delta_table(orders.to)} WHERE id = 2")
    assert violations(orders) == {"matches": 1}  # the other target's lag is not a violation
    shutil.rmtree(orders.to)
    assert violations(orders) == {"comparable": 1}
    cycle = orders.harness.job("run_cycle", START_MS, "--materialize", exit_status=1).result["materialize"]
    assert (cycle["targets"], cycle["failed_targets"], cycle["written"]) == (1, 1, 2)
    assert current.state("id", "status") == {1: "paid", 2: "new"}
    assert orders.harness.run("materialize", START_MS).result["error_code"] == "TARGET_NOT_FOUND"
    assert orders.materialize("--every", 0.1, "--for", 0)["written"] == 3


def test_failover_and_truncation(harness, tmp_path):
    old = Scenario(harness(), "id INT, status STRING")
    old.put(*rows((1, "new"), (2, "new")))
    shared = Scenario(old.harness, to=str(tmp_path / "shared"))
    shared.materialize()
    new = Scenario(slave_of(old.harness, tmp_path / "slave"), to=shared.to)
    assert new.store.materialized_tables.isEmpty()
    assert shared.to not in new.harness.job("materialize", START_MS).stderr
    old.put(*rows((1, "lost"), (3, "lost")), now=START_MS + 1)
    current = with_upsert_target(old)
    for run in (fail_over(new.harness, START_MS), new.harness.job("materialize", START_MS)):
        assert f"{shared.to}. Take over" in run.stderr
    new.put(*rows((2, "paid"), (4, "new"), (5, "new")), now=START_MS + 2)

    assert new.error() == "TARGET_OF_ANOTHER_STORE"
    assert new.materialize("--take-over")["written"] == 3
    assert "--take-over" not in new.harness.job("materialize", START_MS).stderr
    assert new.error("--to", old.to, "--take-over") == "TARGET_DIVERGED"
    assert shared.error() == "TARGET_OF_ANOTHER_STORE"
    assert [status.uri for status in target_statuses(old.store.snapshot())] == [old.to, current.to]

    old.harness.job("replicate", START_MS + 3, "--master", new.store.uri)
    demoted = shared.run()
    assert demoted.result["error_code"] == "TARGET_OF_ANOTHER_STORE"
    assert f"master at {new.store.uri}" in demoted.stderr
    assert "--take-over" not in demoted.stderr
    assert "truncated" in old.run().stderr
    current.materialize()
    assert old.values("id", "status") == new.values("id", "status")
    assert old.values("id") == [1, 2, 2, 4, 5]
    assert current.state("id", "status") == {1: "new", 2: "paid", 4: "new", 5: "new"}


def test_backup_does_not_write_the_stores_targets(harness, tmp_path):
    orders = Scenario(harness(), "id INT")
    orders.append({"id": 1})
    orders.materialize()
    orders.harness.job("backup", START_MS, "--to", tmp_path / "backup")
    copy = StoreTables(orders.store.spark, str(tmp_path / "backup"))
    restored = Scenario(StoreHarness(orders.harness.commitlake, copy, tmp_path), to=orders.to)
    restored.append({"id": 2})
    assert restored.harness.job("materialize", START_MS).result["targets"] == 0
    assert restored.error() == "TARGET_OF_ANOTHER_STORE"
    assert restored.materialize("--take-over")["written"] == 1
    assert orders.values("id") == [1, 2]


def test_every_applies_rebuild_once_and_follows_new_messages(harness, monkeypatch):
    orders = Scenario(harness(), "id INT")
    orders.append({"id": 1})
    refresh, rebuilds = operation.refresh, []

    def refresh_then_append(context, uri, request):
        counts = refresh(context, uri, request)
        rebuilds.append(request.rebuild)
        if len(rebuilds) == 1:
            orders.append({"id": 2})
        return counts

    monkeypatch.setattr(operation, "refresh", refresh_then_append)
    monkeypatch.setattr(
        "commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat",
        lambda _, _run, step, _is_idle: [step(), step()],
    )
    assert orders.materialize("--rebuild", "--every", 0.1)["written"] == 2
    assert (rebuilds, orders.values("id")) == ([True, False], [1, 2])


def test_maintain_vacuums_a_target(harness):
    orders = Scenario(harness(), "id INT")
    orders.append({"id": 1})
    orders.materialize()
    (written,) = map(Path, orders.data_files())
    abandoned, in_progress = (written.with_name(f"{name}.parquet") for name in ("abandoned", "in-progress"))
    for file in (abandoned, in_progress):
        file.write_bytes(b"x" * 1000)
    aged(orders.store, 10, written, abandoned, *Path(orders.to, "_delta_log").iterdir())
    assert orders.api.maintain().bytes_freed == 1000
    assert (orders.data_files(), orders.values("id")) == ({str(written), str(in_progress)}, [1])


def test_frequent_compaction_rewrites_only_tiny_files(harness, monkeypatch):
    orders = Scenario(harness(), "id INT")
    for keys in (range(2_000), [-1], [-2]):
        orders.append(*({"id": key} for key in keys))
        orders.materialize()
    largest = max(orders.data_files(), key=os.path.getsize)
    monkeypatch.setattr(maintained, "TINY_FILE_BYTES", os.path.getsize(largest))
    maintained.maintain_targets(orders.context, dry_run=False, only_compact=True)
    files = DeltaTable(orders.to).file_uris()
    assert (largest in files, len(files)) == (True, 2)


def test_failing_target_does_not_stop_the_maintenance_of_others(harness):
    broken = Scenario(harness(), "id INT")
    sound = Scenario(broken.harness, to=f"{broken.to}2")
    for key in (1, 2):
        broken.append({"id": key})
        for each in (broken, sound):
            each.materialize()
    Path(min(broken.data_files())).write_bytes(b"damaged")
    ran = broken.harness.run("maintain", START_MS)
    assert (ran.exit_status, f"{broken.to} was not maintained" in ran.stderr) == (1, True)
    assert (len(DeltaTable(sound.to).file_uris()), sound.values("id")) == (1, [1, 2])


def test_refresh_reads_no_expired_message_again(harness):
    orders = Scenario(harness(topicReservedTime=f"{TOPIC}:1", topicExpiryEnable="true"), "id INT")
    orders.put(*({"id": key} for key in range(300)))
    orders.materialize("--select", "id")
    orders.harness.job("dispatch", START_MS)
    assert expire_messages(orders.harness, START_MS + DAY_MS) == 300
    for key in (-1, -2):  # the first refresh finds the topic's new start
        orders.put({"id": key}, now=START_MS + DAY_MS)
        read = rows_read(orders.store.spark, orders.materialize)
    assert read < 100
    assert orders.materialize("--rebuild")["written"] == 2
    assert len(orders.values("id")) == 302
