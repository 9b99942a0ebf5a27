"""Time `sync --snapshot` of a database with many small tables.

    python benchmarks/small_tables.py [--tables 200] [--rows 1000]

MySQL runs on loopback and shares the machine. The tables have 3 to 12 columns, with different names. The time is that of the
whole command, including the start of Spark, for a new store. MySQL reports how many connections it had at once.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import pyarrow.parquet as pq

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.change_feeds import seconds_of
from benchmarks.figures import keep
from benchmarks.sync_width import canal_change, send
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.databases.servers import MySql, mysql_server

# MySQL's type, and the value in row `i`.
COLUMNS = (
    ("VARCHAR(64)", "MD5(i)"),
    ("DECIMAL(18,2)", "i + 0.5"),
    ("INT", "i % 7"),
    ("DATETIME", "'2026-03-02' + INTERVAL i SECOND"),
    ("VARCHAR(16)", "'new'"),
)


def fill(database: MySql, tables: int, rows: int) -> None:
    numbers = f"WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < {rows - 1})"
    database.run(f"SET sql_log_bin = 0, cte_max_recursion_depth = {rows}")
    database.run("CREATE DATABASE small")
    for table in range(tables):
        columns = [COLUMNS[(table // 10 + n) % len(COLUMNS)] for n in range(2 + table % 10)]
        definitions = ", ".join(f"field{table}_{n} {kind}" for n, (kind, _) in enumerate(columns))
        database.run(f"CREATE TABLE small.t{table} (id BIGINT PRIMARY KEY, {definitions})")
        values = ", ".join(value for _, value in columns)
        database.run(f"INSERT INTO small.t{table} {numbers} SELECT i, {values} FROM n")
    database.run("FLUSH STATUS")


def most_connections(database: MySql) -> int:
    return int(database.run("SHOW GLOBAL STATUS LIKE 'Max_used_connections'")[0][1])


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--tables", type=int, default=200)
    arguments.add_argument("--rows", type=int, default=1000)
    options = arguments.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="commitlake-bench-") as work,
        mysql_server(Path(work), 1) as database,
        fake_cluster() as cluster,
    ):
        fill(database, options.tables, options.rows)
        cluster.create("Binlog", brokers="a")
        send(cluster, "Binlog", canal_change("INSERT", "other", 1, "new"))
        command = [sys.executable, "-m", "commitlake", "sync", "--quiet", "--namesrv", cluster.address]
        command += ["--store", f"{work}/store", "--to", f"{work}/lake"]
        command += ["--snapshot", f"jdbc:mysql://127.0.0.1:{database.port}/small"]
        account, idle = {"MYSQL_USER": "cdc", "MYSQL_PASSWORD": "cdc"}, most_connections(database)
        seconds = seconds_of(partial(subprocess.run, command, env=os.environ | account, cwd=work, check=True))
        for table in range(options.tables):
            files = Path(work, f"lake/canal/small/t{table}").glob("*.parquet")
            assert sum(pq.read_metadata(each).num_rows for each in files) == options.rows
        connections = most_connections(database) - idle
    print(
        f"{options.tables} tables of {options.rows:,} rows: {seconds:.0f} s, or {seconds / options.tables:.2f} s per table, "
        f"with {connections} connections at once"
    )
    keep(f"sync: snapshot of {options.tables} small tables", seconds, "s")


if __name__ == "__main__":
    main()
