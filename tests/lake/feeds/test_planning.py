"""Statements and schema evolution, without Spark."""

import json
from functools import cache

import pytest

from commitlake.pipelines.lake.feeds.formats import debezium
from commitlake.pipelines.lake.feeds.formats.mysql_ddl import parse_ddl
from commitlake.pipelines.lake.feeds.formats.recognition import recognize
from commitlake.pipelines.lake.feeds.model import problems, table_json
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import LogExtent, SourceTable
from commitlake.pipelines.lake.feeds.planning.names import resolved
from commitlake.pipelines.lake.feeds.planning.round_plan import plan_round, write_order
from tests.lake.feeds.messages import canal_ddl, canal_rows
from tests.lake.feeds.recordings import NAMES, recording
from tests.lake.feeds.summaries import events_from, events_of, group_of


@cache
def recorded_events(name):
    feed = recording(name)
    records = (each for each in feed.records if each["body"])
    groups = [group_of(1000 * n, json.loads(each["body"]), each["key"]) for n, each in enumerate(records)]
    return events_from(groups, feed.changes)


def planned(*rounds):
    """Return the tables after some rounds. Between them, each is stored as JSON."""
    tables = {}
    for events in rounds:
        events = resolved(events, tables)
        before = {name: tables.get(name, TablePlan()) for each in events for name in each.names}
        for name, plan in plan_round(
            events, before, "debezium" if events[0].has_positions else "canal"
        ).items():
            assert not plan.is_disordered
            state = table_json.from_json(table_json.to_json(plan.state), "lake")
            tables[name] = TablePlan(state, name, applied=plan.watermark, watermark=plan.watermark)
    return {".".join(name): plan.state for name, plan in tables.items() if not plan.state.is_dropped}


def outline(tables):
    return {
        name: ([(each.name, each.type.sql, each.fill) for each in table.columns], table.key, table.problems)
        for name, table in tables.items()
    }


@pytest.mark.parametrize("name", NAMES)
def test_every_split_gives_the_columns_and_keys_of_the_database(name):
    events = recorded_events(name)
    whole = planned(events)
    for label, table in recording(name).tables.items():
        assert [each.name for each in whole[label].columns if not each.is_retired] == [
            each["name"] for each in table["columns"]
        ]
        assert whole[label].key == table["key"]
    for split in range(1, len(events)):
        assert outline(planned(events[:split], events[split:])) == outline(whole), split


def test_statements_may_arrive_before_their_rows():
    events = recorded_events("debezium-mysql-a")
    statements = [each for each in events if getattr(each, "is_in_band", True) is False]
    rows = [each for each in events if each not in statements]
    assert outline(planned(statements, rows)) == outline(planned(events))


@pytest.mark.parametrize("name", NAMES)
def test_recorded_messages_are_recognized(name):
    feed = recording(name)
    assert {recognize(each["body"]) for each in feed.records if each["body"]} == {feed.changes}


def after(*statements):
    bodies = [canal_rows("INSERT", [{"id": "1", "a": "x", "b": "2"}], id="int", a="varchar(9)", b="int")]
    bodies += map(canal_ddl, statements)
    return planned(events_of(bodies))


@pytest.mark.parametrize(
    ("clauses", "columns"),
    [
        ("CHANGE a b varchar(9), CHANGE b a bigint", [("b", "string", None), ("a", "bigint", None)]),
        ("DROP a, DROP COLUMN `B`, ADD (c INT NOT NULL, d char(3) DEFAULT 'o''k ')",
         [("c", "int", "0"), ("d", "string", "o'k")]),
        ("DROP a, ADD INDEX i (b), MODIFY b decimal(12,2) COMMENT 'x, drop b', ENGINE=InnoDB",
         [("b", "decimal(12,2)", None)]),
        ("DROP b, DROP a, ADD `key` bit(4) DEFAULT b'101' /* , ADD z int */", [("key", "bigint", "5")]),
    ],
)  # fmt: skip
def test_exact_alterations(clauses, columns):
    assert outline(after(f"ALTER TABLE shop.t {clauses}")) == {
        "shop.t": ([("id", "int", None), *columns], ["id"], [])
    }


@pytest.mark.parametrize(
    ("statement", "kind"),
    [
        ("ALTER TABLE t ADD c datetime DEFAULT CURRENT_TIMESTAMP", problems.NEW_DEFAULT),
        ("ALTER TABLE t ADD c int AS (b + 1)", problems.NEW_DEFAULT),
        ("ALTER TABLE t MODIFY a int", problems.NEW_TYPE),
        ("ALTER TABLE t DROP PRIMARY KEY, ADD PRIMARY KEY (b)", problems.NEW_KEY),
        ("ALTER TABLE t DROP PARTITION p0, p1", problems.OPAQUE),
        ("ALTER TABLE t ADD (", problems.OPAQUE),
        ("RENAME TABLE t TO old, unseen TO t", problems.RENAMED),
    ],
)
def test_inexact_alterations_are_reported_until_a_truncation(statement, kind):
    assert [each.kind for each in after(statement)["shop.t"].problems] == [kind]
    assert after(statement, "TRUNCATE t")["shop.t"].problems == []


@pytest.mark.parametrize(
    "sql",
    [
        "GRANT ALL ON *.* TO x",
        "CREATE VIEW v AS SELECT 1",
        "DROP TEMPORARY TABLE t",
        "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO BEGIN DO 1; TRUNCATE TABLE t; END",
        "CREATE DEFINER=`a`@`%` PROCEDURE p() BEGIN DROP TABLE t; DROP TABLE u; END",
    ],
)
def test_statements_without_an_effect(sql):
    assert parse_ddl(sql, "shop") == []


@pytest.mark.parametrize(
    ("renames", "order"),
    [("a TO b", ["bc", "a"]), ("a TO b, c TO a", ["b", "a", "c"]), ("a TO x, b TO a, x TO b", ["c", "ab"])],
)
def test_renamed_rows_are_committed_before_their_table_is_emptied(renames, order):
    events = resolved(events_of([canal_ddl(f"RENAME TABLE {renames}")]), ())
    stored = {
        ("shop", name): TablePlan(SourceTable(extent=LogExtent(has_start=True)), ("shop", name))
        for name in "abc"
    }
    plans = plan_round(events, stored | {("shop", "x"): TablePlan()}, "canal")
    del plans["shop", "x"]
    assert ["".join(name for _, name in group) for group in write_order(plans)] == order


def test_routed_records_keep_their_key():
    fields = json.dumps([{"field": "id", "type": "int32"}])
    assert debezium.shape(1, "other", fields, '["id", "__dbz__physicalTableIdentifier"]').key == ("id",)
