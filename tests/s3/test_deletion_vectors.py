"""Deletion vectors and the cleanup of replaced files on MinIO."""

from dataclasses import replace

import pytest

from commitlake.pipelines.lake.targets import cleanup, replaced, target
from commitlake.pipelines.lake.targets.deletion_vectors import marked_rows
from commitlake.pipelines.storage.store.old_files import delete_files, list_files
from tests.lake.marking import expected_rows, marked_table, marking_small_tables, set_statuses
from tests.lake.scenario import Scenario

pytestmark = pytest.mark.slow


def test_vector_grows_and_its_earlier_file_is_deleted(on_s3, bucket, monkeypatch):
    orders = Scenario(on_s3, "id INT, status STRING", to=f"s3a://{bucket}/lake/orders")
    orders.append(*({"id": key, "status": "new"} for key in range(4)))
    with marking_small_tables():
        orders.materialize("--select", "id, status", "--upsert-key", "id", "--deletion-vectors")
        for key in (1, 2):
            orders.append({"id": key, "status": "paid"})
            orders.materialize()
    monkeypatch.setattr(replaced, "HOUR_MS", 0)
    cleanup.delete_replaced_files(orders.context)

    assert sum(map(marked_rows, orders.target.version.all_files())) == 2
    assert sum(file.name.endswith(".bin") for file in list_files(orders.store.spark, orders.to)) == 1
    assert [row.status for row in orders.target.rows.orderBy("id").collect()] == [
        "new",
        "paid",
        "paid",
        "new",
    ]


def test_slow_refresh_notices_its_deleted_vector(on_s3, bucket, monkeypatch):
    orders, commit_change = marked_table(on_s3, f"s3a://{bucket}/lake/orders"), target.commit_change

    def delayed(log, change, **options):
        monkeypatch.undo()
        delete_files(log.spark, log.path, change.vector_files)
        return commit_change(log, replace(change, begun_ms=change.begun_ms - replaced.HOUR_MS), **options)

    monkeypatch.setattr(target, "commit_change", delayed)
    set_statuses(orders, {2: "paid"})
    assert sorted(map(tuple, orders.target.rows.select("id", "status").collect())) == expected_rows(
        {2: "paid"}
    )
