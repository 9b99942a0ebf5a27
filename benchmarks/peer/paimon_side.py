"""A Kafka broker on loopback, and Paimon on an in-process Flink cluster."""

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from benchmarks.peer.side import EVERY_SECONDS, Task
from tests.brokers.remoting.real_cluster import free_ports
from tests.prerequisites import installed

_CORES = os.cpu_count() or 2
# The heap and collector of local.conf.
_JAVA = ("java", "-Xmx4g", "-XX:+UseParallelGC")
_OPENED = ("lang", "net", "io", "nio", "text", "time", "util", "util.concurrent", "util.concurrent.atomic")
_JSON_COLUMNS = "(id BIGINT, buyer STRING, status STRING, amount DOUBLE, placed_at STRING, note STRING)"


class PaimonSide:
    """Implements Side, with Kafka.java and Paimon.java. The broker runs until `stack` is closed."""

    name, commits = "Paimon", "snapshot/snapshot-*"

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        directory.mkdir()
        self._directory, self._log = directory, directory / "kafka.log"
        (directory / "hosts").write_text(f"127.0.0.1 localhost {os.uname().nodename}\n")  # replaces DNS
        for program in ("kafka", "paimon"):
            source = Path(__file__).parent / program / f"{program.title()}.java"
            javac = ["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", self._class_path(program)]
            subprocess.run([*javac, "-d", directory, source], check=True)
        ports = free_ports(["broker", "controller"])
        self._address = f"127.0.0.1:{ports['broker']}"
        command = [*self._java("kafka"), str(directory), *map(str, ports.values())]
        log = stack.enter_context(self._log.open("w"))
        self._kafka = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        )
        stack.callback(self._kafka.kill)
        self.broker = psutil.Process(self._kafka.pid)

    def _class_path(self, program: str) -> str:
        return os.pathsep.join(map(str, [self._directory, *sorted(installed(program).glob("*.jar"))]))

    def _java(self, program: str, properties: Mapping[str, object] | None = None) -> list[str]:
        settings = {
            "jdk.net.hosts.file": self._directory / "hosts",
            "java.net.preferIPv4Stack": "true",
            "java.io.tmpdir": tempfile.mkdtemp(dir=self._directory),
            "org.slf4j.simpleLogger.defaultLogLevel": "warn",
            **(properties or {}),
        }
        return [
            *_JAVA,
            *(f"--add-opens=java.base/java.{each}=ALL-UNNAMED" for each in _OPENED),
            *(f"-D{name}={value}" for name, value in settings.items()),
            *("-cp", self._class_path(program), program.title()),
        ]

    def _request(self, *lines: str) -> None:
        print(*lines, sep="\n", file=self._kafka.stdin, flush=True)
        if not (self._kafka.stdout and self._kafka.stdout.readline()):
            raise SystemExit(f"Kafka has stopped:\n{self._log.read_text()[-4_000:]}")

    def create(self, topic: str, queues: int) -> None:
        self._request(f"create {topic} {queues}")

    def send(self, topic: str, queue: int, bodies: Sequence[str]) -> None:
        self._request(f"send {topic} {queue} {len(bodies)}", *bodies)

    def command(self, task: Task, work: Path) -> list[object]:
        hosts = ("rest.address", "rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host")
        flink = {
            "parallelism.default": _CORES,
            "execution.checkpointing.interval": f"{EVERY_SECONDS}s",
            "execution.checkpointing.dir": (work / "checkpoints").as_uri(),
            "restart-strategy.type": "none",
            **free_ports(["rest.bind-port", "blob.server.port"]),
            **dict.fromkeys(hosts, "127.0.0.1"),
        }
        properties = {f"flink.{name}": value for name, value in flink.items()}
        if task.messages:
            properties["messages"] = task.messages
        return [*self._java("paimon", properties), *self._job(task, work / "lake")]

    def _job(self, task: Task, warehouse: Path) -> list[str]:
        """Return the arguments of Paimon.java."""
        kafka = {
            "topic": task.topic,
            "scan.startup.mode": "earliest-offset",
            "properties.bootstrap.servers": self._address,
            "properties.group.id": f"group{time.time_ns()}",
            "properties.interceptor.classes": "Paimon$Progress",
        }
        if task.case == "json":
            source = ", ".join(f"'{name}' = '{value}'" for name, value in kafka.items())
            return [
                "sql",
                f"CREATE CATALOG lake WITH ('type' = 'paimon', 'warehouse' = '{warehouse}')",
                "CREATE DATABASE lake.shop",
                f"CREATE TABLE lake.shop.orders {_JSON_COLUMNS}",
                f"CREATE TABLE topic {_JSON_COLUMNS} WITH ('connector' = 'kafka', 'format' = 'json', {source})",
                "INSERT INTO lake.shop.orders SELECT * FROM topic",
            ]
        if task.case == "snapshot":
            mysql = {
                "hostname": "127.0.0.1",
                "port": str(task.mysql_port),
                "username": "cdc",
                "password": "cdc",
                "database-name": "shop",
                "scan.startup.mode": "snapshot",
                "server-time-zone": "Asia/Shanghai",
            }
            return _sync_database("mysql", mysql, warehouse)
        return _sync_database("kafka", kafka | {"value.format": "canal-json"}, warehouse)

    def orders_table(self, work: Path) -> Path:
        return work / "lake/shop.db/orders"

    def rows(self, work: Path) -> Iterator[Sequence[Any]]:
        command, log = (
            [*self._java("paimon"), "dump", str(work / "lake"), "shop"],
            self._directory / "dump.log",
        )
        with (
            log.open("w") as errors,
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, text=True) as dump,
        ):
            yield from (line.rstrip("\n").split("\t") for line in dump.stdout or ())
        if dump.returncode:
            raise SystemExit(f"cannot read Paimon's tables:\n{log.read_text()[-4_000:]}")


def _sync_database(kind: str, source: Mapping[str, str], warehouse: Path) -> list[str]:
    """Return the arguments of Paimon's action that mirrors all tables of a source."""
    options = [word for name, value in source.items() for word in (f"--{kind}_conf", f"{name}={value}")]
    target = ["--warehouse", str(warehouse), "--database", "shop", "--table_conf", f"bucket={_CORES}"]
    return [f"{kind}_sync_database", *target, *options]
