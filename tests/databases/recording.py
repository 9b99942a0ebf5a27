"""What one connector sent during a run, under each routing, and what the database held at the end."""

import json
import lzma
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path

from tests.paths import PROJECT

DIRECTORY = PROJECT / "tests" / "data" / "databases"
SUFFIX = ".json.xz"


@dataclass(frozen=True)
class Message:
    """A message as the connector sent it.

    Attributes:
        batch: Numbers the connector's sends. Unlike Canal's `id`, it continues after a restart.
        failed: Whether the batch's send failed, so that only some of its queues may have stored it.
    """

    topic: str
    queue: int
    batch: int
    sent_ms: int
    body: str
    key: str | None = None
    failed: bool = False

    @cached_property
    def payload(self):
        body = json.loads(self.body)
        return body.get("payload", body)

    @property
    def table(self):
        source = self.payload.get("source", self.payload)
        return ".".join(filter(None, map(source.get, ("database", "db", "schema", "table"))))

    @property
    def statement(self):
        """The SQL text, or None for a row change."""
        return (
            "TRUNCATE"
            if self.payload.get("op") == "t"
            else self.payload.get("ddl") or self.payload.get("sql") or None
        )

    @property
    def rows(self):
        return self.payload.get("data") or list(filter(None, [self.payload.get("after")]))

    def describe(self):
        """Return one line, without schemas and empty fields."""
        hidden = {
            "sqlType",
            "version",
            "connector",
            "ts_us",
            "ts_ns",
            "thread",
            "table" if "source" in self.payload else "",
        }

        def compact(fields):
            return {
                name: value
                for name, value in fields.items()
                if value not in (None, "", []) and name not in hidden
            }

        fields = compact(self.payload)
        if "source" in fields:
            fields["source"] = compact(fields["source"]) | {"table": fields["source"].get("table")}
        if "tableChanges" in fields:
            fields["tableChanges"] = [f"{each['type']} {each['id']}" for each in fields["tableChanges"]]
        text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
        return f"batch {self.batch}{' (failed)' * self.failed} {self.topic}/{self.queue} {text}"


@dataclass(frozen=True)
class Recording:
    """A run as one tool saw it.

    Attributes:
        steps: The statements and connector events of the run, for reading.
        tables: The database's final tables by full name, each with `columns` and `rows`.
        unprovable: By table, why the messages cannot show its contents. It must be equal or reported.
        invisible: By table, a change of which the messages have no trace. Nothing can be required of it.
    """

    name: str
    tool: str
    steps: list[str]
    tables: dict[str, dict]
    unprovable: dict[str, str]
    invisible: dict[str, str]
    routings: dict[str, list[Message]]

    def save(self, directory=DIRECTORY):
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / f"{self.name}{SUFFIX}"
        path.write_bytes(lzma.compress(json.dumps(asdict(self), ensure_ascii=False).encode()))
        return path

    @classmethod
    def load(cls, name):
        """Load a file, or a recording of tests/data by its name."""
        path = Path(name) if name.endswith(SUFFIX) else DIRECTORY / f"{name}{SUFFIX}"
        fields = json.loads(lzma.decompress(path.read_bytes()))
        routings = {
            routing: [Message(**each) for each in sent] for routing, sent in fields["routings"].items()
        }
        return cls(**fields | {"routings": routings})


def recorded_names():
    return sorted(path.name.removesuffix(SUFFIX) for path in DIRECTORY.glob(f"*{SUFFIX}"))
