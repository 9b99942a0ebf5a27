"""Changes whose order or identity only Spark can settle: key updates across queues, and repeats without a key."""

from decimal import Decimal

import pytest

from commitlake.pipelines.lake.feeds import rounds
from tests.lake.feeds.messages import Feed, canal_ddl, canal_rows, person
from tests.lake.feeds.recordings import apart_from_start, log_row, read_rows

pytestmark = pytest.mark.slow


def sent(body, batch, queue=0, topic="Feed"):
    """Return a log row that `archive` could have appended."""
    ts = 1_790_000_000_000 + 100 * batch
    return log_row(topic, body | {"id": batch, "ts": ts}) | {
        "append_id": f"archive M {ts} {queue} 0 broker-a"
    }


def move(old, new, name):
    return person("UPDATE", (new, name), old=[{"id": str(old)}])


def statuses(result):
    return {each.table: each.code or each.status for each in apart_from_start(result)}


def test_key_updates_are_ordered_with_the_queue_that_they_leave(harness):
    feed = Feed(harness())
    feed.append(
        sent(canal_ddl("CREATE TABLE t (id int PRIMARY KEY, name varchar(20))"), 1),
        sent(person("INSERT", (2, "b"), (3, "c")), 2, 1),
        # In the binlog, 1 is inserted and moved, 2 is moved and inserted anew, and 3 is updated and moved.
        sent(move(1, 11, "a"), 3, 2),
        sent(move(3, 13, "c2"), 3, 2),
        sent(person("INSERT", (1, "a"), (2, "b2")), 3, 1),
        sent(person("UPDATE", (3, "c2"), old=[{"name": "c"}]), 3, 1),
        sent(move(2, 12, "b"), 3, 2),
    )
    assert statuses(feed.refresh()) == {"shop.t": "ok"}
    assert feed.rows() == [(2, "b2"), (11, "a"), (12, "b"), (13, "c2")]

    # Rounds end within a batch.
    for row in (sent(move(4, 14, "d"), 4, 2), sent(person("INSERT", (4, "d")), 4, 1)):
        feed.append(row)
        feed.refresh()
    for row in (sent(person("INSERT", (2, "b3")), 5, 1), sent(move(2, 22, "b2"), 5, 2)):
        feed.append(row)
        result = feed.refresh()
    assert statuses(result) == {"shop.t": "ok"}
    assert feed.rows() == [(2, "b3"), (11, "a"), (12, "b"), (13, "c2"), (14, "d"), (22, "b2")]


def test_doubts_are_reported(harness):
    feed = Feed(harness())
    visits = {name: person("INSERT", (1, "a"), table=name, key=None) for name in ("resent", "later", "twice")}

    def unsized(table, value, kind):
        return canal_rows("INSERT", [{"id": "1", "v": value}], table=table, id="int", v=kind)

    feed.append(
        *(sent(visits[name], 1) for name in ("resent", "twice", "twice")),
        *(sent(visits[name], 2) for name in ("resent", "later")),
        sent(person("INSERT", (1, "a"), table="emptied"), 3, 1),
        sent(canal_ddl("TRUNCATE emptied", "emptied"), 3),
        sent(person("INSERT", (1, "east")), 4),
        sent(person("INSERT", (2, "west")), 4, topic="West"),
        sent(unsized("bytes", "ab", "binary"), 5),
        sent(canal_ddl("CREATE TABLE sized (id int PRIMARY KEY, v decimal(6,2))", "sized"), 5),
        sent(unsized("sized", "19.99", "decimal"), 5),
        sent(unsized("rounded", "19.99", "decimal(6,1)"), 5),
    )
    assert statuses(feed.refresh(["Feed", "West"])) == {
        "shop.bytes": "ok",
        "shop.emptied": "FEED_OUT_OF_ORDER",
        "shop.later": "ok",
        "shop.resent": "FEED_OUT_OF_ORDER",
        "shop.rounded": "FEED_VALUE_UNKNOWN",
        "shop.sized": "ok",
        "shop.t": "FEED_SOURCES_MIXED",
        "shop.twice": "ok",
    }
    assert feed.rows("shop/bytes", ["v"]) + feed.rows("shop/sized", ["v"]) == [(b"ab",), (Decimal("19.99"),)]
    restarted = visits["later"] | {"id": 2, "ts": 1_790_000_300_000}  # its batch has the same id again
    feed.append(sent(visits["later"], 2) | log_row("Feed", restarted))
    assert statuses(feed.refresh())["shop.later"] == "FEED_OUT_OF_ORDER"
    result = feed.refresh(source="west=West", rebuild=True, tables="*.t")
    assert statuses(result) == {"shop.t": "ok", "west_shop.t": "ok"}
    assert (feed.rows(), feed.rows("west_shop/t")) == ([(1, "east")], [(2, "west")])


def test_rebuild_on_top_of_expired_rows_changes_nothing(harness, monkeypatch):
    def wider(*names):
        values = {"id": "1", "name": "a"} | dict.fromkeys(names, "1")
        return canal_rows(
            "INSERT", [values], key=None, id="int", name="varchar(20)", **dict.fromkeys(names, "int")
        )

    feed, swap = Feed(harness()), canal_ddl("RENAME TABLE b TO old, c TO b", "old")
    feed.append(sent(wider(), 1, 1))
    start = feed.refresh().next_offset
    monkeypatch.setattr(rounds.FeedLog, "complete_from", lambda log, topics: start)
    feed.append(
        *(sent(canal_ddl(f"CREATE TABLE {name} LIKE t", name), 2) for name in "bc"),
        sent(person("INSERT", (7, "c"), table="c", key=None), 3),
        sent(swap, 4),
        sent(swap, 5),
        sent(wider("x"), 6, 1),
        sent(canal_ddl("ALTER TABLE t ADD x int"), 6),
    )
    feed.refresh()
    feed.append(sent(wider("x") | {"es": 2000}, 7, 1))
    feed.refresh()
    feed.append(sent(canal_ddl("ALTER TABLE t ADD y int"), 8), sent(wider("x", "y"), 8, 1))
    assert {*statuses(feed.refresh(rebuild=True)).values()} == {"ok", "dropped"}
    rows = sorted(f"{each['x']} {each['y']}" for each in read_rows(f"{feed.to}/shop/t"))
    assert (rows, feed.rows("shop/b")) == (["1 1", "1 None", "1 None", "None None"], [(7, "c")])
