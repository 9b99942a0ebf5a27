"""Statements on a server that stores names in lower case, however they are spelled."""

import pytest

from commitlake.pipelines.lake.feeds.decisions.notes import note_events
from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState
from commitlake.pipelines.lake.feeds.planning.names import resolved_in
from tests.lake.feeds.decisions.facts import Log, feed_of, row, written
from tests.lake.feeds.messages import canal_ddl
from tests.lake.feeds.summaries import events_of


def apply(state, *bodies):
    """Note a round in the state, and return the tables that its events name."""
    surveyed = events_of(bodies)
    events = resolved_in(state, surveyed)
    note_events(state, surveyed, events, Log())
    names = [name for each in events for name in each.names]
    state.tables |= {name: written() for name in names}
    vars(state).update(vars(FeedState.from_json(state.to_json(), "lake")))
    return [".".join(name) for name in names]


def misspelled(state):
    return {
        name[1]: each.subject
        for name in state.tables
        for each in state.observed_of(name, problems.MISSPELLED)
    }


@pytest.mark.parametrize(
    ("sql", "server", "names"),
    [
        ("RENAME TABLE Carts TO OldCarts", None, ["carts", "oldcarts"]),
        ("RENAME TABLE Carts TO Tmp, Tmp TO OldCarts", None, ["carts", "tmp", "oldcarts"]),
        ("RENAME TABLE carts TO OldCarts", None, ["carts", "OldCarts"]),
        ("RENAME TABLE Carts TO OldCarts", "exact_names", ["Carts", "OldCarts"]),
        ("RENAME TABLE carts TO Shop.OldCarts", "folded_names", ["carts", "oldcarts"]),
        ("CREATE TABLE Items (id INT)", "folded_names", ["items"]),
        ("DROP DATABASE Shop", "folded_names", ["carts"]),
    ],
)
def test_statement_gets_the_names_that_rows_will_have(sql, server, names):
    state = feed_of(carts=written())
    if server:
        setattr(state, server, ["shop"])
    assert apply(state, canal_ddl(sql)) == [f"shop.{name}" for name in names]


def test_table_whose_rows_arrive_under_another_spelling_is_reported():
    state = feed_of(carts=written())
    apply(state, canal_ddl("RENAME TABLE carts TO OldCarts"))
    assert misspelled(state) == {}
    apply(state, row("oldcarts"))
    assert misspelled(state) == {"OldCarts": "shop.oldcarts"}
    assert apply(state, canal_ddl("TRUNCATE OldCarts")) == ["shop.oldcarts"]
    apply(state, row("OldCarts"))
    assert (misspelled(state), state.unconfirmed) == ({}, set()), "the server has both tables after all"


@pytest.mark.parametrize(
    "rounds",
    [
        [[canal_ddl("CREATE TABLE Jobs (id INT)"), row("Jobs")], [row("jobs")]],
        [[canal_ddl("CREATE TABLE Jobs (id INT)")], [canal_ddl("CREATE TABLE jobs (id INT)"), row("jobs")]],
    ],
)
def test_two_tables_of_a_case_sensitive_server_are_not_reported(rounds):
    state = FeedState()
    for bodies in rounds:
        apply(state, *bodies)
    assert (sorted(name for _, name in state.tables), misspelled(state)) == (["Jobs", "jobs"], {})
