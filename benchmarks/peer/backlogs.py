"""The cases in which one process loads all the data and exits."""

import json
import os
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from benchmarks.peer.orders import COLUMNS, Checksum, canal_message, checksum, order
from benchmarks.peer.side import Side, Task, fill
from benchmarks.peer.usage import Figures, ProcessTree, disk
from tests.databases.servers import mysql_server

_TABLES, _ROWS_PER_INSERT = 5, 10_000


@dataclass(frozen=True)
class Backlog:
    """A task whose data is ready, and the checksum of the tables that it must produce."""

    task: Task
    expected: Checksum

    def run(self, side: Side, work: Path) -> Figures:
        before = sum(side.broker.cpu_times()[:2])
        with ProcessTree(side.command(self.task, work), work / "log") as tree:
            figures = tree.finish()
        return figures | {("broker CPU", "s"): sum(side.broker.cpu_times()[:2]) - before} | disk(work)


def canal_backlog(sides: Sequence[Side], messages: int) -> Backlog:
    """Send 65% insertions to one queue, and then 30% updates and 5% deletions of random rows."""
    statuses, noise = dict.fromkeys(range(messages * 65 // 100), "new"), random.Random(0)

    def bodies() -> Iterator[str]:
        inserted = len(statuses)
        for key in range(inserted):
            yield canal_message(key, "INSERT", f"orders{key % _TABLES}", [key], "new")
        for number in range(inserted, messages):
            while (key := noise.randrange(inserted)) not in statuses:
                pass
            if number % 7:
                old, statuses[key] = statuses[key], f"step {number % 997}"
                yield canal_message(number, "UPDATE", f"orders{key % _TABLES}", [key], statuses[key], old)
            else:
                yield canal_message(number, "DELETE", f"orders{key % _TABLES}", [key], statuses.pop(key))

    task = Task("canal", "Binlog", messages)
    fill(sides, task.topic, 1, bodies())
    return Backlog(
        task, checksum((f"orders{key % _TABLES}", *order(key, status)) for key, status in statuses.items())
    )


def json_backlog(sides: Sequence[Side], messages: int) -> Backlog:
    """Send new orders to four queues."""
    task = Task("json", "Orders", messages)
    bodies = (json.dumps(dict(zip(COLUMNS, order(key, "new"), strict=True))) for key in range(messages))
    fill(sides, task.topic, 4, bodies)
    return Backlog(task, _new_orders(messages))


def snapshot(sides: Sequence[Side], rows: int, stack: ExitStack, directory: Path) -> Backlog:
    """Fill a table of a MySQL server, which runs until `stack` is closed."""
    directory.mkdir()
    stack.enter_context(patch.dict(os.environ, MYSQL_USER="cdc", MYSQL_PASSWORD="cdc"))
    database = stack.enter_context(mysql_server(directory, 1))
    task = Task("snapshot", "Idle", mysql_port=database.port)
    # `sync` starts a snapshot only when it has seen a message of Canal.
    fill(sides, task.topic, 1, iter([canal_message(0, "INSERT", "other", [0], "new")]))
    columns = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())
    for sql in (
        "SET GLOBAL innodb_redo_log_capacity = 1073741824, GLOBAL innodb_buffer_pool_size = 1073741824",
        "SET sql_log_bin = 0",
        "CREATE DATABASE shop",
        f"CREATE TABLE shop.orders ({columns}, PRIMARY KEY (id))",
    ):
        database.run(sql)
    for start in range(0, rows, _ROWS_PER_INSERT):
        values = (str(order(key, "new")) for key in range(start, min(start + _ROWS_PER_INSERT, rows)))
        database.run(f"INSERT INTO shop.orders VALUES {', '.join(values)}")
    database.run("ANALYZE TABLE shop.orders")
    return Backlog(task, _new_orders(rows))


def _new_orders(rows: int) -> Checksum:
    return checksum(("orders", *order(key, "new")) for key in range(rows))
