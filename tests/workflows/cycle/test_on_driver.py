"""A cycle handles a few messages on the driver, and stores the same rows as Spark's jobs would."""

from functools import partial
from pathlib import Path

import pytest

from commitlake.pipelines.engine.runtime import row_functions
from commitlake.pipelines.engine.spark_internals.delta_transaction import DataFiles
from commitlake.pipelines.messaging.inbox import operation
from commitlake.pipelines.messaging.inbox.writing import write_messages
from commitlake.pipelines.storage.dispatch.follow import plan_dispatch
from commitlake.pipelines.storage.log.append_ids import INBOX_PREFIX
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, DERIVED
from tests.harness import START_MS
from tests.messaging.inbox.drains import DrainingStore
from tests.messaging.inbox.test_typed_rows import from_gateway, sent
from tests.storage.dispatch.log_rows import append
from tests.storage.store.test_snapshot import expect_jobs
from tests.stored import table_rows
from tests.workflows.cycle.queue import Project, running

pytestmark = pytest.mark.slow

SENDS = [
    sent("plain", keys="a b", tags="t"),
    sent("late", delay_ms=4_000, sharding_key="k"),
    sent("early", delay_ms=2_000),
    from_gateway({"UNIQ_KEY": "level", "DELAY": 1}),
]


def test_driver_reads_sparks_files_unless_they_are_damaged(store):
    append(store, {"body": b"a"}, {"body": b"b", "due_ms": 5})
    within = between("due_ms", 5)
    [row] = store.snapshot().read(COMMITLOG, within).collect()
    assert store.snapshot().read_few(COMMITLOG, within).to_pylist() == [row.asDict()]
    for file in Path(store.uri, COMMITLOG.name).glob("segment=*/*.parquet"):
        file.write_bytes(file.read_bytes().replace(b"orders", b"orderz"))
    assert store.snapshot().read_few(COMMITLOG, within) is None


def test_driver_delivers_and_dispatches_as_jobs_do(spark, new_store, tmp_path, monkeypatch):
    """The second delivery finds messages both in `parked` and ahead of dispatch."""
    monkeypatch.setattr("commitlake.api.run.record_run", lambda *_: None)
    monkeypatch.setattr(operation, "new_batch_id", lambda log_end: f"{INBOX_PREFIX}{log_end:032x}")

    def stored(inbox):
        store, delivered = DrainingStore(spark, new_store().uri), []
        inbox.mkdir()
        for elapsed_ms in (0, 3_000):
            write_messages(inbox, [row | {"born_timestamp": START_MS + elapsed_ms} for row in SENDS])
            store.drain(inbox, now_ms=START_MS + elapsed_ms)
            delivered.append(store.deliver(now_ms=START_MS + elapsed_ms + 2_500).delivered)
            commit(StoreTables(spark, store.uri), partial(plan_dispatch, is_frequent=True))
        return delivered, [
            sorted(repr(row.asDict() | {"append_id": None}) for row in table_rows(store, table.name))
            for table in (COMMITLOG, *DERIVED)
        ]

    on_driver = stored(tmp_path / "driver")
    monkeypatch.setattr(row_functions, "LOCAL_ROWS", -1)
    assert stored(tmp_path / "jobs") == on_driver
    assert on_driver[0] == [2, 3]


def test_steady_cycle_runs_no_spark_job(spark, new_store, tmp_path, monkeypatch):
    monkeypatch.setattr("commitlake.pipelines.workflows.cycle.deferral.Undispatched.is_due", False)
    store, inbox, project = new_store(), tmp_path / "inbox", Project(tmp_path).with_groups(g={})
    inbox.mkdir()
    with running(store, project, inbox=str(inbox)) as service:

        def cycle(elapsed_ms):
            service.job._context.fixed_now_ms = now_ms = START_MS + elapsed_ms
            write_messages(inbox, [sent("timed", delay_ms=2_000, born_timestamp=now_ms)])
            service.round()

        for elapsed_ms in (0, 3_000):
            cycle(elapsed_ms)
        with expect_jobs(spark, 0), monkeypatch.context() as patch:
            patch.delattr(DataFiles, "write")  # which runs on another thread
            cycle(6_000)
        assert (service.total.inbox.appended, service.total.deliver.delivered) == (3, 2)
        service.finish()
