"""Feeds recorded from real Canal and Debezium, and the final contents of their databases."""

import gzip
import json
from collections import Counter
from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from functools import cache

from deltalake import DeltaTable

from commitlake.pipelines.lake.feeds.model.problems import CAUSES, NO_START
from tests.paths import PROJECT

DIRECTORY = PROJECT / "tests" / "data" / "changes"
NAMES = sorted(path.name for path in DIRECTORY.iterdir() if path.is_dir())

# The tables that the feed cannot prove to be exact, with the error code and whether their values are nevertheless right.
_POSTGRES = {
    "library.public.authors": ("FEED_SCHEMA_CHANGED", False),
    "library.public.books": ("FEED_SCHEMA_CHANGED", False),
    "library.public.checkouts": ("FEED_ROWS_MISSING", False),
}
INEXACT = {
    "debezium-mysql-c": {"library.books": ("FEED_VALUE_UNKNOWN", True)},
    "debezium-mysql-x": {
        "probe.defaults": ("FEED_VALUE_UNKNOWN", False),
        "probe.odd": ("FEED_VALUE_UNKNOWN", False),
    },
    "debezium-postgres-c": _POSTGRES,
    "debezium-postgres-y": _POSTGRES,
    "debezium-postgres-x": {
        "probe.public.defaults": ("FEED_VALUE_UNKNOWN", False),
        "probe.public.odd": ("FEED_VALUE_UNKNOWN", False),
    },
}


@dataclass(frozen=True)
class Recording:
    name: str
    records: list[dict]
    tables: dict[str, dict]

    @property
    def changes(self):
        return self.name.partition("-")[0]

    @property
    def time_zone(self):
        return "UTC" if "-utc-" in self.name else "Asia/Shanghai"

    def topic_of(self, record):
        """RocketMQ allows no dots in the name of a topic."""
        return f"{self.name}_{record['destination'] or ''}".replace(".", "_")

    def log_rows(self):
        return [log_row(self.topic_of(each), each["body"] or "", each["key"]) for each in self.records]

    def assert_matches(self, directory, result):
        """Check that each table equals the database, or is reported as it should be."""
        expected = INEXACT.get(self.name, {})
        reported = {each.table: each.code for each in apart_from_start(result) if each.problem}
        assert reported == {name: code for name, (code, _) in expected.items()}, result.tables
        for name, table in self.tables.items():
            if expected.get(name, (None, True))[1]:
                assert_equals_source(f"{directory}/{name.replace('.', '/')}", table)


def apart_from_start(result):
    """Return a refresh's tables as if Canal's had been empty before their first message, as those of most tests were."""
    return [
        replace(each, status="ok", code=None, problem=None)
        if (each.problem or "").startswith(CAUSES[NO_START].text)  # it follows any other problem
        else each
        for each in result.tables
    ]


def log_row(topic, body, key=None):
    text = body if isinstance(body, str) else json.dumps(body)
    return {"topic": topic, "body": text.encode(), "properties": f"KEYS\x01{key}\x02" if key else ""}


@cache
def recording(name):
    with gzip.open(DIRECTORY / name / "messages.jsonl.gz", "rt", encoding="utf-8") as lines:
        records = list(map(json.loads, lines))
    tables = json.loads((DIRECTORY / name / "tables.json").read_text(encoding="utf-8"))
    names = (
        ".".join(each[part] for part in ("database", "schema", "table") if part in each) for each in tables
    )
    return Recording(name, records, dict(zip(names, tables, strict=True)))


def read_rows(path):
    return DeltaTable(str(path)).to_pyarrow_table().to_pylist()


def assert_equals_source(path, table):
    names = [column["name"] for column in table["columns"]]
    stored = DeltaTable(path).to_pyarrow_table()
    assert [name for name in stored.column_names if not name.startswith("message_")] == names, path
    kinds = [column["source_type"] for column in table["columns"]]
    found = Counter(
        tuple(map(comparable, (row[name] for name in names), kinds, strict=True))
        for row in stored.to_pylist()
    )
    wanted = Counter(tuple(map(comparable, row, kinds, strict=True)) for row in table["rows"])
    assert (found - wanted, wanted - found) == ({}, {}), (path, found - wanted, wanted - found)


def comparable(value, kind):
    """Convert a value from Delta, or its text from the database, to a common form."""
    if value is None:
        return None
    if kind.startswith("json") or kind.endswith("[]"):
        return json.dumps(json.loads(value) if isinstance(value, str) else value, sort_keys=True)
    if kind in ("float", "real"):
        return f"{float(value):.6e}"
    if kind.startswith("double"):
        return repr(float(value))
    if kind.startswith(("int", "bigint", "smallint", "tinyint", "bit", "bool", "year", "decimal", "numeric")):
        return Decimal({"true": 1, "false": 0}.get(value, value))
    if isinstance(value, datetime):
        assert (value.tzinfo is None) == (kind.startswith("datetime") or "without" in kind)
        return value.replace(tzinfo=None).isoformat(" ", "microseconds")
    return (
        value.isoformat() if isinstance(value, date) else value.hex() if isinstance(value, bytes) else value
    )
