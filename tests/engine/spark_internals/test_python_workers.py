"""The worker daemon enables quick TCP acknowledgements and freezes its imports for the garbage collector."""

import socket
import sys
from collections.abc import Iterable, Iterator

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.python_workers import enable_quick_ack


@pytest.mark.quick
@pytest.mark.skipif(sys.platform != "linux", reason="the option is Linux's")
def test_quick_ack_is_restored_after_a_reply() -> None:
    def is_quick(sock: socket.socket) -> bool:
        return bool(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK))

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as jvm,
        server.accept()[0] as worker,
    ):
        jvm.sendall(b"task")
        worker.recv(4)
        worker.sendall(b"answer")
        jvm.recv(6)
        assert not is_quick(worker)  # it waits for an answer to go with
        enable_quick_ack(worker)
        assert is_quick(worker)


@pytest.mark.quick
def test_every_task_enables_quick_ack(spark: SparkSession) -> None:
    def name(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        from pyspark import daemon

        for _ in batches:
            yield pa.RecordBatch.from_pydict({"name": [daemon.worker.__name__]})

    rows = spark.range(0, 2, 1, 2).mapInArrow(name, "name string").collect()
    assert {row.name for row in rows} == {"run_task_with_quick_ack"}


@pytest.mark.quick
def test_worker_imports_are_frozen_for_gc(spark: SparkSession) -> None:
    def count(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        import gc

        for _ in batches:
            yield pa.RecordBatch.from_pydict(
                {"aside": [gc.get_freeze_count()], "others": [len(gc.get_objects())]}
            )

    rows = spark.range(0, 4, 1, 4).mapInArrow(count, "aside long, others long").collect()
    assert len(rows) == 4
    assert all(row.aside > row.others for row in rows)
