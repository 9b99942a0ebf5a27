"""The decisions of `verify`, without Spark or MySQL."""

from dataclasses import replace

import pytest

from commitlake import BadInput
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Loaded, Problem, TableEntry
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn, SourceTable
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.snapshots.choice import tables_to_load
from commitlake.pipelines.workflows.verify.columns import pair_columns
from commitlake.pipelines.workflows.verify.schedule import parse_period
from commitlake.pipelines.workflows.verify.sides import key_conditions
from commitlake.pipelines.workflows.verify.verdicts import TableVerdict, due_tables, record
from commitlake.pipelines.workflows.verify.waiting import Reading, has_applied, has_arrived
from tests.conftest import run_job

NAME, CANAL = ("shop", "orders"), Definition("Binlog", changes="canal")
EQUAL = TableVerdict("shop.orders", equal=9)
DIFFERING, PARTIAL = replace(EQUAL, missing=1), replace(EQUAL, skipped_columns={"pin": "only MySQL has it"})


def loaded(state, offset):
    state.tables[NAME] = TableEntry(
        ["Binlog"], True, has_start=True, start_offset=offset, loaded=Loaded(offset, 0)
    )
    return state


def outlook(state):
    """Return the table's problems, and whether it gets a reload and, before its period ends, a comparison."""
    return (
        [each.kind for each in table_status.problems_of(state, NAME, CANAL)],
        bool(tables_to_load(state, CANAL, [NAME], None)),
        bool(due_tables(state, CANAL, ["shop"], 0)),
    )


def paired(source, lake):
    columns = [SourceColumn(name, parse_type(kind), stored_as=name) for name, kind in lake.items()]
    return pair_columns(LoadedTable(*NAME, source, ()), SourceTable(columns), garbled=["mood"])


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ({}, "proved"),
        ({"equal": 0}, "proved"),
        ({"changing": 9}, "proved"),
        ({"changing": 10}, "unproved"),
        ({"unsettled": 1}, "unproved"),
        ({"problem": "The lake has no such table."}, "unproved"),
        ({"skipped_columns": {"pin": "only MySQL has it"}}, "unproved"),
        ({"extra": 1, "problem": "It is not being updated."}, "differs"),
    ],
)
def test_only_a_complete_comparison_is_a_proof(changes, status):
    verdict = replace(EQUAL, **changes)
    assert (verdict.status, bool(verdict.doubts)) == (status, status != "proved")


def test_differences_say_that_they_count_rows_and_name_columns():
    assert replace(DIFFERING, different=2, different_columns=("status",)).differences == (
        "1 row that only MySQL has and 2 rows with other values than MySQL's in the column status"
    )


def test_difference_causes_a_reload_and_then_a_proof():
    state = loaded(FeedState(), 10)
    assert outlook(state) == ([], False, True)
    record(EQUAL, NAME, 1, state, 15)
    record(DIFFERING, NAME, 2, state, 20)
    record(PARTIAL, NAME, 3, state, 25)
    assert (outlook(state), state.proved_ms) == (([problems.DIFFERS], True, False), {NAME: 1})
    assert outlook(loaded(state, 30)) == ([], False, True)
    record(EQUAL, NAME, 4, state, 40)
    assert (outlook(state), state.proved_ms, state.observed) == (([], False, False), {NAME: 4}, {})


def test_difference_that_no_reload_cures_costs_one_reload_per_period():
    state = loaded(FeedState(), 10)
    record(DIFFERING, NAME, 1, state, 20)
    for offset in (30, 50):
        record(DIFFERING, NAME, 2, loaded(state, offset), offset + 5)
        assert outlook(state) == ([problems.DIFFERS_AGAIN], True, False)
        assert outlook(loaded(state, offset + 10)) == ([], False, False)


def test_comparison_during_the_first_load_causes_no_second():
    state = FeedState({NAME: TableEntry(["Binlog"], True)})
    record(DIFFERING, NAME, 1, state, 20)
    assert outlook(state)[0] == [problems.DIFFERS]
    assert outlook(loaded(state, 10)) == ([], False, True)


def test_rows_that_may_be_erased_cause_no_reload():
    state = loaded(FeedState(), 10)
    record(DIFFERING, NAME, 1, state, 20)
    record(replace(DIFFERING, may_be_erased=True), NAME, 2, state, 25)
    assert outlook(state) == ([problems.DIFFERS_ERASED], False, False)
    state.observe(NAME, Problem(problems.RELOAD, 28))
    assert outlook(state)[1]
    assert outlook(loaded(state, 30)) == ([], False, True)


def test_unproved_table_waits_for_its_period_across_restarts():
    state = loaded(FeedState(), 10)
    record(PARTIAL, NAME, 100, state, 20)
    state = FeedState.from_json(state.to_json(), "lake")
    assert [due_tables(state, CANAL, ["shop"], before) for before in (100, 101)] == [{}, {NAME: 100}]
    assert (due_tables(state, CANAL, ["other"], 101), state.proved_ms) == ({}, {})


@pytest.mark.parametrize(
    ("times", "table", "database", "at_once", "after_silence"),
    [
        ([10_000, 11_000], 9_000, 9_000, True, True),
        ([10_000, 0], 9_000, 9_000, False, True),  # one queue is idle
        ([9_000], 9_000, 9_000, False, True),  # MySQL is idle
        ([6_000], 5_000, 9_000, False, True),  # only other tables have changed since
        ([5_000], 5_000, 9_000, False, False),  # Canal may have stopped within that second
        ([5_000], 9_000, 9_000, False, False),
        ([5_000], 0, 0, False, False),  # MySQL has forgotten its last changes
        ([], 5_000, 5_000, False, False),
    ],
)
def test_feed_must_show_that_it_has_passed_the_read(times, table, database, at_once, after_silence):
    reading = Reading(9_500, table, database)
    assert [has_arrived(times, reading, is_silent) for is_silent in (False, True)] == [at_once, after_silence]


def test_deferred_or_replayed_table_is_behind_its_feed():
    def applied(**entry):
        return has_applied(FeedState({NAME: TableEntry(**entry)}), 100, NAME, 50)

    deferred = [applied(stop=Problem(problems.DEFERRED, offset)) for offset in (50, 51)]
    assert (applied(), applied(must_replay=True), deferred) == (True, False, [False, True])


def test_columns_that_cannot_be_compared_are_named():
    source = {"ID": "int", "pin": "int", "place": "point", "price": "decimal(9,2)", "mood": "enum('?')"}
    lake = {"id": "bigint", "old": "int", "place": "text", "price": "double", "mood": "text"}
    compared, skipped = paired(source, lake)
    assert [(each.name, each.stored_as) for each in compared] == [("ID", "id")]
    assert sorted(skipped) == ["mood", "old", "pin", "place", "price"]


def test_keys_reach_mysql_only_as_literals():
    kinds = {"n`": "int", "t": "varchar(9)", "e": "enum('a')"}
    (number, text, label), collations = paired(kinds, kinds)[0], {"t": ("latin1", "latin1_bin")}
    assert key_conditions([number, text], collations, [["-1", "'"]]) == [
        "(`n``` = -1 AND `t` = CONVERT(_utf8mb4 X'27' USING `latin1`) COLLATE `latin1_bin`)"
    ]
    for column, value in ((number, "1 OR 1"), (text, None), (label, "a")):
        assert key_conditions([column], collations, [[value]]) is None


@pytest.mark.parametrize(
    ("hours", "sources", "code"),
    [(24, [], "MISSING_OPTION"), *((each, ["shop"], "INVALID_OPTION") for each in (0, float("nan"), "1"))],
)
def test_bad_period_is_refused(hours, sources, code):
    with pytest.raises(BadInput) as refusal:
        parse_period(hours, sources)
    assert refusal.value.code == code


def test_period_with_a_unit_is_explained(tmp_path):
    run = run_job(["sync", "--store", str(tmp_path), "--namesrv", "x", "--to", "x", "--verify-every", "24h"])
    assert (run.exit_status, "'24h'; expected a number of hours" in run.stderr) == (2, True)


def test_postgresql_is_refused_by_name():
    with pytest.raises(BadInput, match="PostgreSQL"):
        MysqlSource.parse("jdbc:postgresql://localhost/shop", "--against")
