"""MySQL and PostgreSQL on loopback, as installed by scripts/databases.sh."""

import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import contextmanager

import pg8000.native
import pymysql

from tests.prerequisites import installed

# The harness's own tables, whose changes are left out of recordings.
OWN = "harness"
OWN_TABLES = (
    f"CREATE SCHEMA {OWN}",
    f"CREATE TABLE {OWN}.marks (id VARCHAR(64) PRIMARY KEY)",
    f"CREATE TABLE {OWN}.signals (id VARCHAR(64) PRIMARY KEY, type VARCHAR(32), data VARCHAR(2048))",
)


def wait_until(condition, seconds=30):
    """Return the condition's first true value, or None when the time is up."""
    end = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > end:
            return None
        time.sleep(0.03)
    return value


def _free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def _with_micros(text):
    whole, _, fraction = text.partition(".")
    return f"{whole}.{fraction:0<6}"


class Database:
    """One session on a server."""

    def __init__(self, port):
        self.port, self.connection = port, None

    def connect_when_ready(self, log):
        def connected():
            try:
                self.connect()
            except OSError, pymysql.Error, pg8000.native.Error:
                return False
            return True

        assert wait_until(connected, 90), log.read_text()
        return self

    def contents(self):
        """Return each table's columns with their types, and its rows as text."""
        tables = {}
        for name, source, column, kind in self.run(self.COLUMNS):
            tables.setdefault((name, source), {})[column] = kind
        return {
            name: {"columns": columns, "rows": self.rows(source, columns)}
            for (name, source), columns in tables.items()
        }

    def rows(self, table, columns):
        texts = ", ".join(self.as_text(name, kind) for name, kind in columns.items())
        is_time = [kind.startswith(("datetime", "timestamp")) for kind in columns.values()]
        return [
            [
                _with_micros(value) if value and timed else value
                for value, timed in zip(row, is_time, strict=True)
            ]
            for row in self.run(f"SELECT {texts} FROM {table}")
        ]


class MySql(Database):
    COLUMNS = """
        SELECT CONCAT(table_schema, '.', table_name), CONCAT(table_schema, '.', table_name), column_name, column_type
        FROM information_schema.columns JOIN information_schema.tables USING (table_schema, table_name)
        WHERE table_schema IN ('shop', 'backup') AND table_type = 'BASE TABLE' ORDER BY 1, ordinal_position"""

    def connect(self):
        self.connection = pymysql.connect(
            host="127.0.0.1",
            port=self.port,
            user="cdc",
            password="cdc",
            autocommit=True,
            conv={},
            ssl_disabled=True,
        )

    def run(self, sql):
        with self.connection.cursor() as cursor:
            cursor.execute(sql)
            return [
                [each.decode() if isinstance(each, bytes) else each for each in row]
                for row in cursor.fetchall()
            ]

    @staticmethod
    def as_text(name, kind):
        if kind.startswith("timestamp"):
            return f"CONVERT_TZ(`{name}`, '+08:00', '+00:00')"
        return f"LOWER(HEX(`{name}`))" if "binary" in kind or "blob" in kind else f"`{name}`"

    def reset(self, first_binlog, gtids):
        """Remove the previous run's data, settings and binlog."""
        self.run("SET GLOBAL binlog_row_metadata = MINIMAL")
        self.connection.close()
        self.connect()
        for name in ("shop", "backup", OWN):
            self.run(f"DROP DATABASE IF EXISTS {name}")
        for sql in ("CREATE DATABASE shop", "CREATE DATABASE backup", *OWN_TABLES, "USE shop"):
            self.run(sql)
        modes = ("OFF", "OFF_PERMISSIVE", "ON_PERMISSIVE", "ON")[:: 1 if gtids else -1]
        if self.run("SELECT @@gtid_mode") != [[modes[-1]]]:
            for mode in modes[1:]:
                self.run(f"SET GLOBAL gtid_mode = {mode}")
        self.run(f"RESET MASTER TO {first_binlog}")

    def follow(self, primary):
        self.run(
            f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {primary.port}, "
            "SOURCE_USER = 'cdc', SOURCE_PASSWORD = 'cdc', SOURCE_AUTO_POSITION = 1"
        )
        self.run("START REPLICA")

    def take_over(self, primary):
        [[executed]] = primary.run("SELECT @@gtid_executed")
        assert self.run(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 30)") == [["0"]]
        self.run("STOP REPLICA")
        self.run("RESET REPLICA ALL")


class Postgres(Database):
    COLUMNS = """
        SELECT 'shop.public.' || relname, relname, attname, format_type(atttypid, atttypmod)
        FROM pg_stat_user_tables JOIN pg_attribute ON attrelid = relid
        WHERE schemaname = 'public' AND attnum > 0 AND NOT attisdropped ORDER BY 1, attnum"""

    def connect(self, database="postgres"):
        self.connection = pg8000.native.Connection("cdc", host="127.0.0.1", port=self.port, database=database)

    def run(self, sql):
        return self.connection.run(sql)

    @staticmethod
    def as_text(name, kind):
        if kind.endswith(" with time zone"):
            return f"({name} AT TIME ZONE 'UTC')::text"
        return f"encode({name}, 'hex')" if kind == "bytea" else f"{name}::text"

    def reset(self):
        assert wait_until(lambda: not self.run("SELECT 1 FROM pg_replication_slots WHERE active"))
        self.run("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        self.connection.close()
        self.connect()
        self.run("DROP DATABASE IF EXISTS shop WITH (FORCE)")
        self.run("CREATE DATABASE shop")
        self.connection.close()
        self.connect("shop")
        for sql in OWN_TABLES:
            self.run(sql)


@contextmanager
def _process(command, log, stop_signal, **options):
    with log.open("a") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, **options)
    try:
        yield
    finally:
        process.send_signal(stop_signal)
        process.wait()


@contextmanager
def mysql_server(directory, server_id):
    base = [
        installed("mysql") / "bin/mysqld", "--no-defaults", "--innodb-redo-log-capacity=8M", "--innodb-doublewrite=OFF",
        "--innodb-flush-method=nosync", *["--user=root"] * (os.geteuid() == 0),
    ]  # fmt: skip
    template, data = directory / "mysql-template", directory / f"mysql-{server_id}"
    if not template.exists():
        subprocess.run(
            [*base, f"--datadir={template}", "--initialize-insecure"], check=True, capture_output=True
        )
    shutil.copytree(template, data, ignore=shutil.ignore_patterns("auto.cnf"))
    (data / "init.sql").write_text(
        "CREATE USER cdc@'127.0.0.1' IDENTIFIED WITH mysql_native_password BY 'cdc';\n"
        "GRANT ALL ON *.* TO cdc@'127.0.0.1' WITH GRANT OPTION;\n"
    )
    port, log = _free_port(), directory / f"mysql-{server_id}.log"
    command = [
        *base, f"--datadir={data}", "--bind-address=127.0.0.1", f"--port={port}", "--mysqlx=OFF", "--socket=mysql.sock",
        "--skip-name-resolve", f"--init-file={data}/init.sql", f"--server-id={server_id}", "--log-bin=mysql-bin",
        "--default-time-zone=+08:00", "--enforce-gtid-consistency=ON", "--sync-binlog=0",
        "--innodb-flush-log-at-trx-commit=0", "--character-set-server=utf8mb4", "--collation-server=utf8mb4_0900_ai_ci",
    ]  # fmt: skip
    with _process(command, log, signal.SIGKILL):
        yield MySql(port).connect_when_ready(log)


@contextmanager
def postgres_server(directory):
    # PostgreSQL refuses to run as root, and another user may be unable to enter `directory`.
    user = "nobody" if os.geteuid() == 0 else None
    programs, port, log = installed("postgres") / "bin", _free_port(), directory / "postgres.log"
    with tempfile.TemporaryDirectory(prefix="commitlake-postgres-") as data:
        if user:
            shutil.chown(data, user)
        initdb = [
            programs / "initdb",
            "-N",
            "-D",
            data,
            "-U",
            "cdc",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--no-locale",
        ]
        subprocess.run(initdb, check=True, capture_output=True, user=user, cwd=data)
        command = [
            programs / "postgres", "-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", "",
            "--wal_level=logical", "--timezone=Asia/Shanghai", "--fsync=off",
        ]  # fmt: skip
        with _process(command, log, signal.SIGQUIT, user=user, cwd=data):
            yield Postgres(port).connect_when_ready(log)
