"""A RocketMQ broker on loopback, and `sync`."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
import pyarrow as pa
from deltalake import DeltaTable

import commitlake
from benchmarks.peer.orders import COLUMNS
from benchmarks.peer.side import EVERY_SECONDS, Task
from commitlake.pipelines.brokers.remoting.access import resolve_access
from commitlake.pipelines.brokers.remoting.batches import batch_entry
from commitlake.pipelines.brokers.remoting.client import Client
from commitlake.pipelines.brokers.remoting.routes import RemoteQueue
from commitlake.pipelines.engine.runtime.profiles import active_profile
from tests.brokers.remoting.real_cluster import ADMIN, real_cluster

# The directory from which this process imported commitlake. `sync` starts elsewhere, and must import the same one.
INSTALLATION = Path(commitlake.__file__).absolute().parent.parent
_BROKER = "a"


class SyncSide:
    """Implements Side. The broker runs until `stack` is closed.

    Args:
        heap: A value of spark.driver.memory, or None for that of the profile.
        arguments: More arguments for `sync`.
    """

    name, commits = "sync", "_delta_log/*.json"

    def __init__(self, stack: ExitStack, directory: Path, heap: str | None, arguments: Sequence[str]) -> None:
        directory.mkdir()
        variables = ADMIN | {"PYTHONPATH": str(INSTALLATION)}
        if heap:
            profile = directory / "heap.conf"
            profile.write_text(
                f"{active_profile().read_text('utf-8')}\nspark.driver.memory {heap}\n", "utf-8"
            )
            variables["COMMITLAKE_SPARK_CONF"] = str(profile)
        stack.enter_context(patch.dict(os.environ, variables))
        self._servers = stack.enter_context(
            real_cluster(5, directory, [_BROKER], ["-Xmx2g", "-XX:+UseParallelGC"])
        )
        self._arguments, self._numbers = arguments, count()
        self.broker = psutil.Process(self._servers.process.pid)

    def create(self, topic: str, queues: int) -> None:
        self._servers.do("create", topic=topic, queues=queues)

    def send(self, topic: str, queue: int, bodies: Sequence[str]) -> None:
        batch = b"".join(batch_entry(0, body.encode(), self._next_properties()) for body in bodies)
        target, address = RemoteQueue(topic, _BROKER, queue), self._servers.address(_BROKER)
        with Client(resolve_access(self._servers.namesrv)) as client:  # the broker closes idle connections
            client.send(target, address, batch, "", is_batch=True)

    def _next_properties(self) -> bytes:
        """Return the properties that the Java producer adds."""
        return f"UNIQ_KEY\x017F0000011F4018B4AAC2{next(self._numbers):012X}\x02WAIT\x01true\x02".encode()

    def command(self, task: Task, work: Path) -> list[object]:
        by_case = {
            "steady": ["--every", str(EVERY_SECONDS), "--deletion-vectors"],
            "snapshot": ["--snapshot", f"jdbc:mysql://127.0.0.1:{task.mysql_port}/shop"],
        }
        return [
            *(sys.executable, "-m", "commitlake", "sync", "--store", work / "store", "--to", work / "lake"),
            *("--namesrv", self._servers.namesrv, "--topic", task.topic),
            *by_case.get(task.case, []),
            *self._arguments,
        ]

    def orders_table(self, work: Path) -> Path:
        return work / "lake/canal/shop/orders"

    def rows(self, work: Path) -> Iterator[Sequence[Any]]:
        for log in (work / "lake").glob("**/_delta_log"):
            # Skip the feed's state, and the table of the one message that precedes a snapshot.
            if (name := log.parent.name) not in ("_feed", "other"):
                for batch in pa.RecordBatchReader.from_stream(DeltaTable(log.parent).scan()):
                    columns = (batch[each].to_pylist() for each in COLUMNS)
                    yield from zip([name.lower().rstrip("_")] * len(batch), *columns, strict=True)
