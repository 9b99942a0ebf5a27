"""The replay's delivery, expectations and verdicts, without Spark."""

from collections import defaultdict
from itertools import pairwise

import pytest

from tests.databases.delivery import cut_into_rounds, stored_order
from tests.databases.doubts import doubtful_tables, unprovable_tables
from tests.databases.recording import Recording, recorded_names
from tests.databases.replay import Verdict, difference

PRICES = {"columns": {"id": "int", "price": "decimal(10,2)"}, "rows": [["1", "19.99"]]}


def bodies_by_queue(messages):
    queues = defaultdict(list)
    for each in messages:
        queues[each.topic, each.queue].append(each.body)
    return queues


def test_delivery_reorders_only_the_queues_of_a_batch():
    sent = Recording.load("one-batch.canal").routings["by-key"]
    orders = [stored_order(sent, seed) for seed in range(10)]
    assert len({tuple(each.body for each in stored) for stored in orders}) > 1
    for stored in orders:
        assert bodies_by_queue(stored) == bodies_by_queue(sent)
        assert [each.batch for each in stored] == [each.batch for each in sent]
        assert [each.sent_ms for each in stored] == sorted(each.sent_ms for each in stored)


def test_rounds_are_also_cut_at_statements():
    stored = stored_order(Recording.load("mysql-1.canal").routings["single"], 1)
    rounds = cut_into_rounds(stored, 1, 6)
    assert (len(rounds), [each for messages in rounds for each in messages]) == (6, stored)
    assert sum(bool(a[-1].statement or b[0].statement) for a, b in pairwise(rounds)) >= 3


@pytest.mark.parametrize(
    ("name", "routing", "tables"),
    [
        ("one-batch.canal", "single", set()),
        ("one-batch.canal", "by-key", {"shop.carts"}),
        ("swap.canal", "topics-by-key", set()),
        ("mysql-snapshots.debezium", "topics", {"shop.orders"}),
        ("postgres-1.debezium", "topics", {"shop.public.visits"}),
        ("xa-rollback.canal", "single", {"shop.orders"}),
    ],
)
def test_unprovable_tables(name, routing, tables):
    recording = Recording.load(name)
    assert {*unprovable_tables(recording, routing), *doubtful_tables(recording, routing)} == tables


def test_every_routing_has_tables_that_must_be_equal():
    provable = defaultdict(int)
    for recording in map(Recording.load, (name for name in recorded_names() if name.startswith("mysql-"))):
        for routing in recording.routings:
            provable[recording.tool, routing] += len(
                recording.tables.keys() - unprovable_tables(recording, routing)
            )
    assert min(provable.values()) >= 5, provable


@pytest.mark.parametrize(
    ("rows", "source", "differs"),
    [
        ([{"id": 1, "price": "19.990", "message_offset": 0}], PRICES, False),
        ([{"id": 1, "price": 20}], PRICES, True),
        ([{"id": 1, "price": b"\x07\xcf"}], PRICES, True),
        ([{"id": 1, "price": "19.99"}] * 2, PRICES, True),
        ([{"id": 1, "price": "19.99", "dropped": None}], PRICES, True),
        ([], PRICES, True),
        ([{"id": 1}], None, True),
        ([], None, False),
    ],
)
def test_difference(rows, source, differs):
    assert bool(difference(rows, source)) == differs


@pytest.mark.parametrize(
    ("expected", "status", "differs", "passed"),
    [
        ("equal", "ok", "", True),
        ("equal", "inexact", "", False),
        ("equal", "ok", "a row", False),
        ("equal with any status", "inexact", "", True),
        ("equal with any status", "inexact", "a row", False),
        ("equal or reported", "inexact", "a row", True),
        ("equal or reported", "ok", "a row", False),
        ("empty or reported", "dropped", "a row", False),
    ],
)
def test_verdict(expected, status, differs, passed):
    assert Verdict("shop.orders", expected, "", status, "", differs).passed == passed
