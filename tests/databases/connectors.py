"""Canal and Debezium, each in a JVM that outlives its connector's restarts and takes one JSON command per line."""

import json
import queue
import subprocess
import threading
from collections import defaultdict
from pathlib import Path

from tests.databases.recording import Message
from tests.databases.servers import OWN, Postgres
from tests.prerequisites import installed

# Canal's default is 60, which is longer than a run.
FALLBACK_SECONDS = 2


class Connector:
    """Collects what a connector sends, by routing."""

    def __init__(self, directory):
        self.directory, self.log = directory, directory / f"{self.tool}.log"
        self.messages, self.marks, self.replies = defaultdict(list), set(), queue.Queue()
        command = [
            "java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dfile.encoding=UTF-8",
            f"-Duser.timezone={self.zone}", "-cp", f"{installed(self.tool)}/*",
            Path(__file__).parent / self.tool / f"{self.tool.title()}Feed.java",
        ]  # fmt: skip
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=directory,
                encoding="utf-8",
            )
        threading.Thread(target=self._collect, daemon=True).start()

    def _collect(self):
        for line in self.process.stdout:
            if not (fields := json.loads(line)):
                self.replies.put(True)
                continue
            routing, message = fields.pop("routing"), Message(**fields)
            if OWN not in message.table.split("."):
                self.messages[routing].append(message)
            elif message.table.endswith(".marks"):
                self.marks.update(row["id"] for row in message.rows)
        self.replies.put(False)

    def command(self, name, **arguments):
        print(json.dumps({"do": name, **arguments}), file=self.process.stdin, flush=True)
        assert self.replies.get(timeout=120), self.log.read_text()[-3000:]

    def count_in_log(self, text):
        return self.log.read_text(errors="replace").count(text)

    def close(self):
        self.process.kill()
        self.process.wait()


class Canal(Connector):
    tool, zone = "canal", "GMT+08:00"

    def forget(self):
        self.command("forget")
        self.messages = defaultdict(list)

    def start(self, database, settings):
        first = database.run("SHOW BINARY LOGS")[0][0]
        defaults = {"port": database.port, "file": first, "tsdb": True, "fallback_seconds": FALLBACK_SECONDS}
        self.command("start", settings=defaults | settings)


class Debezium(Connector):
    tool, zone = "debezium", "UTC"

    def forget(self):
        for name in ("offsets", "history"):
            (self.directory / name).unlink(missing_ok=True)
        self.messages = defaultdict(list)

    def _repair_history(self):
        """Debezium stores a repeated swap twice in its schema history, and then cannot recover the table's columns."""
        if (history := self.directory / "history").exists():
            entries = {}
            for line in history.read_text().splitlines(keepends=True):
                entry = json.loads(line)
                entries.setdefault(
                    json.dumps([entry["position"], entry.get("databaseName"), entry["ddl"]]), line
                )
            history.write_text("".join(entries.values()))

    def start(self, database, settings):
        self._repair_history()
        common = {
            "name": "feed",
            "topic.prefix": "cdc",
            "database.hostname": "127.0.0.1",
            "database.port": database.port,
            "database.user": "cdc",
            "database.password": "cdc",
            "offset.storage": "org.apache.kafka.connect.storage.FileOffsetBackingStore",
            "offset.storage.file.filename": "offsets",
            "offset.flush.interval.ms": 0,
            "poll.interval.ms": 100,
            "skipped.operations": "none",
            "converter.replace.null.with.default": "false",
            "signal.data.collection": f"{OWN}.signals",
            "incremental.snapshot.chunk.size": 4,
            "snapshot.include.collection.list": r"(shop|backup|public|shop\.public)\..*",
        }
        postgres = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.dbname": "shop",
            "plugin.name": "pgoutput",
            "slot.retry.delay.ms": 500,
        }
        mysql = {
            "connector.class": "io.debezium.connector.mysql.MySqlConnector",
            "database.server.id": 5400,
            "database.include.list": f"shop,backup,{OWN}",
            "database.ssl.mode": "disabled",
            "schema.history.internal": "io.debezium.storage.file.history.FileSchemaHistory",
            "schema.history.internal.file.filename": "history",
        }
        self.command(
            "start", settings=common | (postgres if isinstance(database, Postgres) else mysql) | settings
        )
