"""A table is inexact if the feed does not show its start, or shows a foreign key that changes its rows."""

import pytest

from commitlake import BadInput, StoreError
from commitlake.pipelines.lake.feeds.decisions.cascades import _apply
from commitlake.pipelines.lake.feeds.decisions.notes import written_entry
from commitlake.pipelines.lake.feeds.formats.mysql_ddl import parse_ddl
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, TableEntry
from commitlake.pipelines.lake.feeds.model.table_status import problems_of
from commitlake.pipelines.lake.feeds.model.units import NEVER
from commitlake.pipelines.lake.targets.definition import Definition
from tests.lake.feeds.messages import Feed, canal_ddl, created, person
from tests.lake.feeds.summaries import events_of
from tests.lake.feeds.test_planning import planned

NAME = ("shop", "t")
KEY = "FOREIGN KEY (cart) REFERENCES carts (id)"
CREATE = f"CREATE TABLE t (id int, cart int, {KEY} ON DELETE RESTRICT, {KEY} ON DELETE CASCADE)"


@pytest.mark.parametrize(
    ("entry", "facts", "expected"),
    [
        ({}, {}, ["no_start"]),
        ({"has_start": True}, {}, []),
        ({}, {"proved_ms": {NAME: 1}}, []),
        ({}, {"accepted_starts": {NAME: NEVER}}, []),
        ({}, {"unreadable": {"Feed": 5}}, ["unreadable", "no_start"]),
    ],
)
def test_canal_table_needs_a_start_or_a_proof(entry, facts, expected):
    state = FeedState({NAME: TableEntry(["Feed"], is_written=True, **entry)}, **facts)
    assert [each.kind for each in problems_of(state, NAME, Definition("Feed", changes="canal"))] == expected


def derived(state, messages):
    """Derive the table from the messages, as a replay does. Return the stored state and the table's problems."""
    state.tables[NAME] = written_entry(planned(events_of(messages))["shop.t"])
    state = FeedState.from_json(state.to_json(), "lake")
    return state, [each.kind for each in problems_of(state, NAME, Definition("T", changes="canal"))]


@pytest.mark.parametrize(
    "settle",
    [
        lambda state: state.note_proof(NAME, 1, state.tables[NAME].rename_offset),
        lambda state: state.accept_start(NAME),
    ],
    ids=["proved", "accepted"],
)
def test_settled_start_survives_a_replay_but_not_a_swap(settle):
    before = [person("INSERT", (1001, "a")), person("INSERT", (2001, "b"), table="v2")]
    swapped = [*before, canal_ddl("RENAME TABLE t TO old, v2 TO t")]
    state = FeedState()
    for messages in (before, swapped):
        state, found = derived(state, messages)
        assert found == ["no_start"]
        settle(state)
        assert derived(state, messages)[1] == []
    derived(state, before)  # a replay's earlier round
    assert derived(state, swapped)[1] == []


def test_proof_that_is_recorded_after_a_swap_does_not_cover_it():
    swapped = [person("INSERT", (2001, "b"), table="v2"), canal_ddl("RENAME TABLE t TO old, v2 TO t")]
    state, _ = derived(FeedState(), swapped)
    state.note_proof(NAME, 1, NEVER)
    assert derived(state, swapped)[1] == ["no_start"]


def test_online_schema_change_keeps_the_time_of_the_proof():
    copy = [created("_t_gho"), person("INSERT", (1, "a"), table="_t_gho")]
    messages = [person("INSERT", (1, "a")), *copy, canal_ddl("RENAME TABLE t TO _t_del, _t_gho TO t")]
    state, found = derived(FeedState(proved_ms={NAME: 1}), messages)
    assert (found, state.proved_ms) == ([], {NAME: 1})


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        ([CREATE], {"t": [("cascade", "t_ibfk_2")]}),
        (
            [f"CREATE TABLE t (cart int, CONSTRAINT {KEY} ON UPDATE SET NULL)"],
            {"t": [("cascade", "t_ibfk_1")]},
        ),
        ([f"CREATE TABLE t (note text COMMENT 'ON DELETE CASCADE', cart int, {KEY})"], {}),
        (
            ["CREATE TABLE t (cart int REFERENCES carts (id) ON DELETE CASCADE)"],
            {},
        ),  # MySQL ignores this form
        ([f"ALTER TABLE t ADD CONSTRAINT `fk` {KEY} on update cascade"], {"t": [("cascade", "fk")]}),
        ([f"ALTER TABLE t ADD {KEY} ON DELETE SET NULL"], {"t": [("cascade", "without a name")]}),
        ([CREATE, "TRUNCATE t", "ALTER TABLE t DROP FOREIGN KEY t_ibfk_1"], {"t": [("cascade", "t_ibfk_2")]}),
        ([CREATE, "ALTER TABLE t DROP FOREIGN KEY T_IBFK_2"], {"t": [("was_at_risk", "")]}),
        ([CREATE, "RENAME TABLE t TO u"], {"u": [("cascade", "u_ibfk_2")]}),
        ([CREATE, "DROP TABLE t", "CREATE TABLE t (id int)"], {}),
    ],
)
def test_cascades_follow_the_statements(statements, expected):
    state = FeedState()
    for offset, sql in enumerate(statements):
        for statement in parse_ddl(sql, "shop"):
            _apply(state, statement, offset)
    found = {name[1]: [(each.kind, each.subject) for each in own] for name, own in state.observed.items()}
    assert found == expected


@pytest.mark.slow
def test_old_cascading_and_renamed_tables_are_no_answers(harness, spark, tmp_path):
    feed = Feed(harness())
    store = feed.store
    cascade = canal_ddl(f"ALTER TABLE items ADD CONSTRAINT fk {KEY} ON DELETE CASCADE", "items")
    feed.append(person("INSERT", (1001, "a"), table="old"), created("items"), cascade)
    feed.append(created(), person("INSERT", (1, "a")))
    spark.sql(f"CREATE DATABASE risks LOCATION '{tmp_path}/database'")
    try:
        assert {each.table: each.code for each in feed.refresh(database="risks").tables} == {
            "shop.items": "FEED_SOURCE_UNSUPPORTED",
            "shop.old": "FEED_ROWS_MISSING",
            "shop.t": None,
        }
        feed.append(canal_ddl("RENAME TABLE t TO u", "u"))
        result = feed.refresh(database="risks", accept_gaps=True)
        assert [each.status for each in result.tables] == ["inexact", "ok", "dropped", "ok"]
        assert [spark.catalog.tableExists(f"risks.shop_{name}") for name in "tu"] == [False, True]
    finally:
        spark.sql("DROP DATABASE risks CASCADE")
    with pytest.raises(BadInput, match=r"renamed shop\.t to shop\.u") as refused:
        store.sql("TABLE lake.shop_t")
    assert refused.value.code == "TABLE_DROPPED"
    assert store.sql("SELECT * FROM lake.shop_t VERSION AS OF 0").rows.count() == 1
    with pytest.raises(StoreError, match=r"renamed shop\.t to shop\.u"):
        store.tables("lake.shop_t", wait_until=0, timeout=0)
