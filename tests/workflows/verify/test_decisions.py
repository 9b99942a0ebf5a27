"""The decisions of `verify`, without Spark or MySQL."""

from copy import deepcopy
from dataclasses import replace

import pytest

from commitlake import BadInput
from commitlake.pipelines.lake.feeds.formats.debezium_values import field_type
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import (
    LOADS_TOPIC,
    FeedState,
    Loaded,
    Problem,
    TableEntry,
)
from commitlake.pipelines.lake.feeds.model.source_table import SourceColumn, SourceTable
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.snapshots.choice import tables_to_load
from commitlake.pipelines.workflows.verify.columns import pair_columns, structure_differences
from commitlake.pipelines.workflows.verify.operation import unknown_tables
from commitlake.pipelines.workflows.verify.schedule import forget_periods, parse_period
from commitlake.pipelines.workflows.verify.sides import key_conditions
from commitlake.pipelines.workflows.verify.structures import is_of_server
from commitlake.pipelines.workflows.verify.verdicts import TableVerdict, due_tables, record
from commitlake.pipelines.workflows.verify.waiting import has_applied, has_arrived, may_have_missed_a_rename
from tests.conftest import run_job

NAME, CANAL = ("shop", "orders"), Definition("Binlog", changes="canal")
EQUAL = TableVerdict("shop.orders", equal=9)
DIFFERING, PARTIAL = replace(EQUAL, missing=1), replace(EQUAL, skipped_columns={"pin": "only MySQL has it"})
IN_COLUMN, DAY_MS = replace(EQUAL, different=1, different_columns=("paid",)), 86_400_000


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
        bool(due_tables(state, [NAME], 0)),
    )


def lake_table(lake):
    return SourceTable([SourceColumn(name, parse_type(kind), stored_as=name) for name, kind in lake.items()])


def paired(source, lake):
    return pair_columns(LoadedTable(*NAME, source, ()), lake_table(lake), garbled=["mood"])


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
        (
            {"different_structure": {"id": "only MySQL has it"}, "problem": "Its rows cannot be matched."},
            "differs",
        ),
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
    assert outlook(state)[0] == [problems.DIFFERS, problems.NO_START]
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
    assert [due_tables(state, [NAME], before) for before in (100, 101)] == [{}, {NAME: 100}]
    assert state.proved_ms == {}


def test_table_is_due_whatever_its_status():
    entries = [
        TableEntry(is_written=True, stop=Problem(problems.NO_ZONE, 5)),
        TableEntry(is_written=True, is_dropped=True),
        TableEntry(),
    ]
    for state in (FeedState(), *(FeedState({NAME: each}) for each in entries)):
        assert due_tables(state, [NAME], 0) == {NAME: -1}


def test_table_that_only_mysql_has_is_monitored_until_it_is_dropped():
    state = FeedState(periods_ms={NAME: 1000, ("crm", "leads"): 1000}, absent_ms={NAME: 100})
    state = FeedState.from_json(state.to_json(), "lake")
    assert due_tables(loaded(deepcopy(state), 10), [NAME], 100) == {NAME: -1}, "it has arrived"
    assert due_tables(state, [NAME], 100) == {}
    forget_periods(state, "shop", [NAME])
    assert table_status.monitored_tables(state, replace(CANAL, tables=("shop.*",))) == [NAME]
    forget_periods(state, "shop", [])
    assert table_status.monitored_tables(state, CANAL) == [("crm", "leads")]
    assert state.absent_ms == {}


def healed(verdict):
    """Return a state in which a difference has caused a reload, and the loaded rows are proved."""
    state = loaded(FeedState(), 10)
    record(verdict, NAME, 1, state, 20)
    assert outlook(state) == ([problems.DIFFERS], True, False)
    record(EQUAL, NAME, 2, loaded(state, 30), 40)
    assert outlook(state) == ([], False, False)
    return FeedState.from_json(state.to_json(), "lake")


@pytest.mark.parametrize(
    ("verdict", "kind"),
    [
        (IN_COLUMN, problems.RECURS),
        (replace(EQUAL, different_structure={"paid": "only MySQL has it"}), problems.RECURS),
        (replace(IN_COLUMN, timestamp_columns=("paid",)), problems.RECURS_IN_TIMES),
        (replace(EQUAL, missing=1, extra=1, timestamp_columns=("paid",)), problems.RECURS_IN_TIMES),
    ],
)
def test_column_that_differs_again_stops_the_reloads(verdict, kind):
    state = healed(verdict)
    record(EQUAL, NAME, DAY_MS, state, 45)  # nothing has changed on that day
    for day in (2, 3, 30):
        record(verdict, NAME, day * DAY_MS, state, 50 + day)
        assert outlook(state) == ([kind], False, False)
    text = table_status.explain(state, NAME, CANAL, table_status.FeedLocation("store", "lake"))
    assert ("--time-zone" in text, "--reload shop.orders" in text) == (kind == problems.RECURS_IN_TIMES, True)
    state.observe(NAME, Problem(problems.RELOAD, 90))
    assert outlook(state)[1]
    assert outlook(loaded(state, 100)) == ([], False, True)


@pytest.mark.parametrize("later", [DIFFERING, replace(IN_COLUMN, different_columns=("total",))])
def test_another_difference_is_healed(later):
    record(later, NAME, DAY_MS, state := healed(IN_COLUMN), 50)
    assert outlook(state) == ([problems.DIFFERS], True, False)


def test_column_is_healed_again_after_a_week_of_proofs():
    record(EQUAL, NAME, 8 * DAY_MS, state := healed(IN_COLUMN), 45)
    assert state.differed == {}
    record(IN_COLUMN, NAME, 9 * DAY_MS, state, 50)
    assert outlook(state) == ([problems.DIFFERS], True, False)


def test_column_that_a_foreign_key_sets_keeps_being_healed():
    (state := healed(IN_COLUMN)).observe(NAME, Problem(problems.CASCADE, 5, "fk"))
    record(IN_COLUMN, NAME, DAY_MS, state, 50)
    assert outlook(state) == ([problems.CASCADE, problems.DIFFERS], True, False)


def test_column_does_not_recur_without_a_reload():
    state = loaded(FeedState(), 10)
    for offset in (20, 25):
        record(IN_COLUMN, NAME, 1, state, offset)
        assert outlook(state) == ([problems.DIFFERS], True, False)


def test_table_that_mysql_has_lost_is_inexact_without_a_reload():
    record(TableVerdict("shop.orders", is_only_in_lake=True), NAME, 1, state := loaded(FeedState(), 10), 20)
    assert outlook(state) == ([problems.VANISHED], False, False)


def test_misspelled_table_is_unproved():
    patterns = ["shop.orders", "shop.odrers", "shop.old*", "!shop.carts", "crm.leads"]
    (verdict,) = unknown_tables(patterns, "shop", [NAME], "lake")
    assert (verdict.table, verdict.status) == ("shop.odrers", "unproved")


def test_table_of_another_shard_is_not_expected_on_this_server():
    other = ("shop", "carts")
    state = FeedState({NAME: TableEntry(["West"]), other: TableEntry(["East"])})
    assert not is_of_server(state, NAME, [other])
    state.tables[NAME].topics = ["East"]
    assert is_of_server(state, NAME, [other])


@pytest.mark.parametrize(
    ("topics", "source", "is_expected"),
    [(["West"], "West", False), (["Orders"], "East", True), ([], "", True)],
)
def test_load_or_proof_does_not_make_another_shard_s_table_this_server_s(topics, source, is_expected):
    other = ("shop", "carts")
    own = TableEntry([LOADS_TOPIC, *topics], source=source)
    state = FeedState(
        {NAME: own, other: TableEntry([LOADS_TOPIC, "East"], source="East")}, proved_ms={NAME: 1}
    )
    assert is_of_server(state, NAME, [other]) == is_expected


@pytest.mark.parametrize(
    ("times", "changed_ms", "at_once", "after_silence"),
    [
        ([10_000, 11_000], 9_000, True, True),
        ([10_000, 0], 9_000, False, True),  # one queue is idle
        ([6_000], 5_000, False, True),  # only other tables have changed since
        ([9_000], 9_000, False, False),  # Canal may have stopped within that second
        ([5_000], 9_000, False, False),
        ([5_000], 0, False, False),  # MySQL does not know the table's last change
        ([], 5_000, False, False),
    ],
)
def test_feed_must_show_that_it_has_passed_the_read(times, changed_ms, at_once, after_silence):
    assert [has_arrived(times, 9_500, changed_ms, is_silent) for is_silent in (False, True)] == [
        at_once,
        after_silence,
    ]


@pytest.mark.parametrize(
    ("changed_ms", "is_missed"),
    [
        ({"orders": 5_000, "staged": 8_000}, False),
        ({"orders": 0, "staged": 9_000}, False),
        ({"orders": 8_000, "staged": 5_000}, True),
        ({"orders": 8_000, "former": 5_000}, True),
    ],
)
def test_swap_of_tables_makes_their_times_useless(changed_ms, is_missed):
    assert may_have_missed_a_rename(changed_ms, {"orders": 5_400, "staged": 8_000}) == is_missed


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


@pytest.mark.parametrize(
    ("declared", "name", "is_compared"),
    [
        ("datetime(6)", "io.debezium.time.MicroTimestamp", True),
        ("datetime(6)", "io.debezium.time.NanoTimestamp", True),
        ("datetime(3)", "org.apache.kafka.connect.data.Timestamp", True),
        ("datetime(6)", "org.apache.kafka.connect.data.Timestamp", False),
        ("datetime", "io.debezium.time.IsoTimestamp", False),
        ("time(6)", "io.debezium.time.MicroTime", True),
        ("time", "org.apache.kafka.connect.data.Time", True),
        ("time(4)", "org.apache.kafka.connect.data.Time", False),
        ("time", "io.debezium.time.IsoTime", False),
        ("date", "io.debezium.time.IsoDate", False),
    ],
)
def test_time_that_debezium_converts_is_left_out(declared, name, is_compared):
    kind = field_type({"name": name, "type": "string" if "Iso" in name else "int64"})
    lake = SourceTable([SourceColumn("at", kind, stored_as="at")])
    compared, skipped = pair_columns(LoadedTable(*NAME, {"at": declared}, ()), lake, is_converted=True)
    assert (bool(compared), "at" in skipped) == (is_compared, not is_compared)


@pytest.mark.parametrize(
    ("source", "has_canal_rows", "may_be_hidden", "different"),
    [
        ({"id": "bigint", "due": "date"}, True, False, []),
        ({"id": "int", "due": "datetime"}, True, False, ["due"]),
        ({"id": "int"}, True, False, ["due"]),
        ({"id": "int"}, True, True, []),  # the account may not see it
        ({"id": "int", "due": "date", "pin": "int"}, False, False, ["pin"]),
        ({"id": "int", "due": "date", "pin": "int"}, True, False, []),  # Canal may filter it out
        ({"id": "int", "renamed": "date"}, True, False, ["renamed", "due"]),
    ],
)
def test_structure_of_a_canal_table_can_differ(source, has_canal_rows, may_be_hidden, different):
    lake = lake_table({"id": "int", "due": "date"})
    lake.canal.lanes = ["Binlog 0"] * has_canal_rows
    assert [*structure_differences(LoadedTable(*NAME, source, ("id",)), lake, may_be_hidden)] == different


def test_keys_reach_mysql_only_as_literals():
    kinds = {"n`": "int", "t": "varchar(9)", "e": "enum('a')"}
    (number, text, label), collations = paired(kinds, kinds)[0], {"t": ("latin1", "latin1_bin")}
    assert key_conditions([number, text], collations, [["-1", "'"]]) == [
        "(`n``` = -1 AND `t` = CONVERT(_utf8mb4 X'27' USING `latin1`) COLLATE `latin1_bin`)"
    ]
    for column, value in ((number, "1 OR 1"), (text, None), (text, "\ufffd"), (label, "a")):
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
