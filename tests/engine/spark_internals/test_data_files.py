"""Several threads can write a table's data files at once."""

from threading import Lock

import pytest

from commitlake.pipelines.engine.spark_internals import delta_transaction
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_transaction import (
    DataFiles,
    TableChange,
    changed_metadata,
    commit_after,
)
from commitlake.pipelines.storage.store.threads import spark_thread_pool


class GuardedTransaction:
    """Fails whenever two writes overlap. Delta's own transaction then fails only now and then."""

    def __init__(self, transaction):
        self._transaction, self._writing = transaction, Lock()

    def __getattr__(self, name):
        return getattr(self._transaction, name)

    def writeFiles(self, rows):
        assert self._writing.acquire(blocking=False), "two threads are writing in one transaction"
        try:
            return self._transaction.writeFiles(rows)
        finally:
            self._writing.release()


@pytest.mark.parametrize("has_new_metadata", [False, True])
def test_concurrent_writes_share_no_transaction(spark, tmp_path, monkeypatch, has_new_metadata):
    begin, log, rows = delta_transaction._begin, TableLog(spark, str(tmp_path)), spark.range(0)
    monkeypatch.setattr(delta_transaction, "_begin", lambda *arguments: GuardedTransaction(begin(*arguments)))
    empty = log.update()
    created = TableChange(empty, "create", metadata=changed_metadata(empty, {}, rows.schema))
    commit_after(spark, empty, created, "create")
    files = DataFiles(spark, log.update())
    if has_new_metadata:
        files.set_metadata(changed_metadata(files.base, {"name": "value"}))

    with spark_thread_pool(spark, 4) as pool:
        written = list(pool.map(lambda number: files.write(spark.range(number, number + 1, 1, 1)), range(4)))

    assert [(file.stats["numRecords"], file.stats["minValues"]["id"]) for (file,) in written] == [
        (1, number) for number in range(4)
    ]
