"""The Canal and Debezium recipes, run as the manual prints them. The events follow those projects' formats."""

import json
import re
import shlex
from decimal import Decimal

import pytest

from tests.harness import START_MS
from tests.paths import PROJECT
from tests.reading.materialize.scenario import READERS
from tests.test_documents import commands_of

pytestmark = pytest.mark.slow

PAGE = PROJECT / "docs" / "materialized-tables.md"


def run_recipe(harness, topic, *batches):
    """Run the page's commands for a topic after each batch of bodies. Return the last result and the target's rows."""
    files = dict(re.findall(r"(?ms)^```sql\n-- (\S+)\n(.*?)^```$", PAGE.read_text(encoding="utf-8")))
    name, to = topic.lower(), str(harness.directory / "target")
    (harness.directory / "schema.ddl").write_text(files[f"{name}.ddl"])
    words = {
        "store": harness.store.uri,
        f"{name}.ddl": harness.directory / "schema.ddl",
        f"$(cat {name}.sql)": files[f"{name}.sql"],
        f"lake/{name}": to,
    }
    record, refresh = (
        [words.get(word, word) for word in shlex.split(command)]
        for command in commands_of(PAGE, "")
        if f" {topic} " in command
    )
    assert harness.commitlake(*record, "--now", START_MS).exit_status == 0
    for bodies in batches:
        harness.append(
            *({"topic": topic, "body": json.dumps(body).encode() if body else b""} for body in bodies)
        )
        run = harness.commitlake(*refresh)
        assert run.exit_status == 0, run.stderr
    first, *others = (
        sorted((row["id"], row["status"], row["amount"]) for row in read(to)) for read in READERS
    )
    assert others == [first, first]
    return run.result, first


def flat_message(kind, rows, old=None, table="orders"):
    data = rows and [dict(zip(("id", "status", "amount"), row, strict=True)) for row in rows]
    return {
        "data": data, "database": "shop", "es": START_MS, "gtid": "", "id": 3, "isDdl": rows is None,
        "mysqlType": {"id": "bigint(20)", "status": "varchar(16)", "amount": "decimal(18,2)"}, "old": old,
        "pkNames": ["id"], "sql": "", "sqlType": {"id": -5, "status": 12, "amount": 3}, "table": table,
        "ts": START_MS + 9, "type": kind,
    }  # fmt: skip


def test_canal(harness):
    inserted = [flat_message("INSERT", [(str(key), "new", "1.5") for key in range(1, 6)])]
    changed = [
        flat_message("UPDATE", [("1", "paid", None), ("2", "paid", "2.25")], [{"status": "new"}] * 2),
        flat_message("DELETE", [("3", "new", "1.5")]),
        # UPDATE orders SET id = id + 1 WHERE id > 3 ORDER BY id DESC
        flat_message("UPDATE", [("6", "was 5", "1.5"), ("5", "was 4", "1.5")], [{"id": "5"}, {"id": "4"}]),
        flat_message("ALTER", None),
        flat_message("DELETE", [("1", "other", "0")], table="refunds"),
    ]
    result, rows = run_recipe(harness(), "Canal", inserted, changed)
    assert rows == [(1, "paid", None), (2, "paid", Decimal("2.25")), (5, "was 4", 1.5), (6, "was 5", 1.5)]
    assert (result["written"], result["deleted"], result["skipped"], result["body_errors"]) == (4, 2, 0, 0)


def event(op, before, after):
    before, after = (
        row and dict(zip(("id", "status", "amount"), row, strict=True)) for row in (before, after)
    )
    source = {"connector": "mysql", "db": "shop", "table": "orders", "file": "mysql-bin.000003", "pos": 154}
    payload = {"before": before, "after": after, "source": source, "op": op, "ts_ms": START_MS}
    return {"schema": {"type": "struct", "fields": [], "name": "db.shop.orders.Envelope"}, "payload": payload}


def test_debezium(harness):
    one, two = (1, "new", "1.50"), (2, "new", "2.00")
    snapshot = [event("r", None, one), event("r", None, two)]
    tombstone = None
    changed = [
        event("u", one, (1, "paid", "1.75")),
        event("d", two, None),
        tombstone,
        event("c", None, (3, "new", None)),
    ]
    result, rows = run_recipe(harness(), "Debezium", snapshot, [*changed, event("t", None, None)])
    assert rows == [(1, "paid", Decimal("1.75")), (3, "new", None)]
    assert (result["written"], result["deleted"], result["skipped"], result["body_errors"]) == (2, 1, 0, 1)
