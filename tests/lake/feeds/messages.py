"""Build messages in the formats of Canal and Debezium."""

import json

from commitlake import Store
from tests.harness import START_MS
from tests.lake.feeds.recordings import log_row, read_rows


def canal_rows(kind, rows, old=None, table="t", key=("id",), database="shop", **types):
    return {
        "data": rows, "database": database, "es": 1000, "isDdl": False, "mysqlType": types, "old": old,
        "pkNames": key and list(key), "sql": "", "table": table, "type": kind,
    }  # fmt: skip


def canal_ddl(sql, table="t"):
    return canal_rows("ALTER", None, table=table, key=None) | {"isDdl": True, "sql": sql, "mysqlType": None}


def created(table="t"):
    """Return the statement that creates the table of `person`."""
    return canal_ddl(f"CREATE TABLE {table} (id int PRIMARY KEY, name varchar(20))", table) | {
        "type": "CREATE"
    }


def person(kind, *rows, table="t", **more):
    data = [{"id": str(key), "name": name} for key, name in rows]
    return canal_rows(kind, data, table=table, id="int", name="varchar(20)", **more)


def postgres_row(op, lsn, fields, before=None, after=None, table="t"):
    """Return a log row of the topic Feed."""
    source = {
        "connector": "postgresql",
        "db": "shop",
        "schema": "public",
        "table": table,
        "lsn": lsn,
        "ts_ms": lsn,
    }
    sequence = [None if op == "r" else str(lsn), str(lsn)]
    source |= {"sequence": json.dumps(sequence), "snapshot": "true" if op == "r" else "false"}
    body = {
        "schema": {"type": "struct", "fields": [{"field": "after", "type": "struct", "fields": fields}]},
        "payload": {"before": before, "after": after, "source": source, "op": op},
    }
    return log_row("Feed", body, json.dumps({"id": (after or before)["id"]}))


class Feed:
    """A store whose topic Feed is materialized to `to`."""

    def __init__(self, harness, changes="canal"):
        self.harness, self.changes, self.to = harness, changes, str(harness.directory / "lake")
        self.store = Store(harness.store.spark, harness.store.uri)

    def append(self, *bodies, topic="Feed"):
        self.harness.append(*(each if "topic" in each else log_row(topic, each) for each in bodies))

    def put(self, *bodies, topic="Feed"):
        """Slower than `append`, but the log has real segments and checksums."""
        self.harness.put(START_MS, *({"topic": topic, "body": json.dumps(each)} for each in bodies))

    def refresh(self, topic="Feed", **options):
        return self.store.materialize(topic, to=self.to, changes=self.changes, **options)

    def rows(self, table="shop/t", columns=("id", "name")):
        return sorted(tuple(row[name] for name in columns) for row in read_rows(f"{self.to}/{table}"))
