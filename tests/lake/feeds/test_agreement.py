"""Rules that exist twice give the same answers: in Python and SQL, or in outlines and plans."""

import json
from itertools import product

import pytest

from commitlake.pipelines.lake.feeds.model.events import RowEvent, Span, StatementEvent
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import Restart
from commitlake.pipelines.lake.feeds.model.stamps import DIGITS, may_share_batch, may_share_batch_sql
from commitlake.pipelines.lake.feeds.ordering.canal.outlines import Outline, after
from commitlake.pipelines.lake.feeds.ordering.debezium.restarts import era_sql, in_era
from commitlake.pipelines.lake.feeds.planning.names import resolved
from commitlake.pipelines.lake.feeds.planning.round_plan import plan_round
from tests.databases.recording import Recording, recorded_names
from tests.lake.feeds.messages import canal_ddl
from tests.lake.feeds.summaries import events_of

STATEMENTS = [
    "CREATE TABLE t (id int PRIMARY KEY, a varchar(9), b int, e enum('x', 'y'))",
    "ALTER TABLE t CHANGE a b varchar(9), CHANGE b a bigint",
    "ALTER TABLE t DROP `A`, ADD a date, MODIFY e enum('x', 'y', 'z')",
    "CREATE TABLE u LIKE t",
    "CREATE TABLE IF NOT EXISTS u (other int)",
    "ALTER TABLE u RENAME COLUMN b TO c, ADD d decimal(6,2)",
    "RENAME TABLE t TO x, u TO t, x TO u",
    "TRUNCATE t",
    "DROP TABLE u",
    "CREATE TABLE IF NOT EXISTS u (other int)",
    "ALTER TABLE u ADD z int, RENAME TO v",
]


def selected(spark, columns, rows, expression):
    values = ", ".join(f"({', '.join(map(repr, each))})" for each in rows)
    return [
        each[0] for each in spark.sql(f"SELECT {expression} FROM VALUES {values} AS t({columns})").collect()
    ]


def test_batches_are_the_same_in_sql(spark):
    stamps = [
        0,
        *(ms * DIGITS + batch for ms in (10**6, 10**6 + 60_000, 10**6 + 60_001) for batch in (0, 7, 8)),
    ]
    pairs = list(product(stamps, repeat=2))
    found = selected(spark, "one, other", pairs, may_share_batch_sql("one", "other"))
    assert found == [may_share_batch(*each) for each in pairs]
    assert {*found} == {False, True}


def test_eras_are_the_same_in_sql(spark):
    restarts = [Restart("a", 50, "2 bin.1", 100, 200, 5), Restart("", 70, "3 bin.1", 300, 300)]
    messages = list(
        product("ab", (49, 50, 70), ("1 bin.9", "2 bin.1", "3 bin.1"), (99, 100, 200, 201, 300, 301), (4, 5))
    )
    events = (
        RowEvent(
            topic,
            Span(offset, offset, 0, 0, ms, ms, stamp, stamp),
            ("shop", "t"),
            ("", ("shop", "t")),
            None,
            lane=lane,
        )
        for topic, offset, lane, ms, stamp in messages
    )
    expected = [in_era(each, restarts).span.first_position for each in events]
    assert (
        selected(spark, "topic, offset, lane, time_ms, stamp", messages, f"0BD{era_sql(restarts)}")
        == expected
    )
    assert len({*expected}) == 3


def recorded_statements(name):
    """Return the statements of a recording of Canal, without its repeats."""
    sent = next(iter(Recording.load(name).routings.values()))
    bodies = (json.loads(each.body) for each in sent if each.statement)
    return list({(each["es"], each["sql"]): each | {"ts": 0, "id": 0} for each in bodies}.values())


@pytest.mark.quick
@pytest.mark.parametrize("name", ["listed", *(each for each in recorded_names() if each.endswith(".canal"))])
def test_outlines_follow_statements_as_plans_do(name):
    bodies = list(map(canal_ddl, STATEMENTS)) if name == "listed" else recorded_statements(name)
    plans, outlines, compared = {}, {}, 0
    for event in resolved(events_of(bodies), ()):
        assert isinstance(event, StatementEvent)
        outlines, is_possible = after(outlines, event)
        plans = plan_round([event], {each: TablePlan() for each in event.names} | plans, "canal")
        assert is_possible or name != "listed"
        for table in (each for each in event.names if outlines.get(each, Outline()).columns is not None):
            assert Outline.of_table(plans[table].state) == outlines[table], event.statements
            compared += 1
    assert compared > 0
