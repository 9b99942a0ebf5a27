"""A feed applies a snapshot of Canal's table at its barrier, and the later changes on top."""

import json
import shutil

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.feed_log import FeedLog
from commitlake.pipelines.lake.feeds.formats.loads import MARKERS_QUEUE, ROWS_QUEUE, LoadedTable
from commitlake.pipelines.lake.feeds.model.events import Load
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState
from commitlake.pipelines.lake.feeds.writing import tables
from commitlake.pipelines.lake.targets.feed_directory import open_feed
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from tests.harness import START_MS
from tests.lake.feeds.messages import Feed, canal_ddl, canal_rows, person
from tests.lake.feeds.recordings import apart_from_start, log_row
from tests.lake.feeds.test_operations import differences

pytestmark = pytest.mark.slow
ENDED_MS, LATER = 5000, {"es": 6000}


@pytest.fixture(autouse=True)
def known_feed_id(monkeypatch):
    """A load names its feed, which most of these tests create only afterwards."""
    monkeypatch.setattr(FeedState, "identify", lambda state: state.ids.append("own"))


class Reading:
    """A load that has noted its barrier."""

    def __init__(self, feed, table="t", **columns):
        self.feed, self.rows = feed, 0
        self.table = LoadedTable("shop", table, columns or {"id": "int", "name": "varchar(20)"}, ("id",))
        self.barrier = read_log_offsets(feed.harness.store.snapshot()).next_offset
        self.id = 10**14 + self.barrier

    def part(self, *rows):
        self.rows += len(rows)
        data = [dict(zip(self.table.columns, map(str, row), strict=True)) for row in rows]
        body = json.dumps(self.table.envelope(self.id) | {"data": data}, separators=(",", ":"))
        return log_row(LOADS_TOPIC, body) | {"queue_id": ROWS_QUEUE}

    def end(self, feed_id="own", legacy_text=None):
        marker = self.table.marker(Load(self.id, self.barrier, ENDED_MS, self.rows, feed_id, legacy_text))
        return log_row(LOADS_TOPIC, marker) | {"queue_id": MARKERS_QUEUE}


def refresh(feed, **options):
    result = feed.refresh(["Feed", LOADS_TOPIC], **options)
    return {each.table: each.code or each.status for each in result.tables}


def update(key, name):
    return person("UPDATE", (key, name), old=[{"name": "before"}])


def test_changes_during_the_read_win(harness, monkeypatch):
    monkeypatch.setattr(tables, "SMALL_ROWS", 0)  # so that this load counts as large
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "gone before the read")))
    killed = Reading(feed)
    feed.append(killed.part((9, "of a killed load")))
    reading = Reading(feed)
    feed.append(update(2, "newer"), person("DELETE", (3, "c")), reading.part((2, "b"), (3, "c")))
    assert refresh(feed) == {"shop.t": "FEED_ROWS_MISSING"}
    assert feed.rows() == [(1, "gone before the read"), (2, "newer")]

    feed.append(
        reading.part((4, "d"), (7, "g")), update(4, "newest"), Reading(feed, "empty").end(), reading.end()
    )
    assert refresh(feed) == {"shop.t": "ok", "shop.empty": "ok"}
    assert (feed.rows(), feed.rows("shop/empty")) == ([(2, "newer"), (4, "newest"), (7, "g")], [])

    # Canal is behind, and sends changes of a row that was deleted before the read.
    feed.append(update(5, "e"), person("DELETE", (5, "e")))
    assert refresh(feed) == {"shop.t": "ok", "shop.empty": "ok"}
    assert differences(feed) == [0, 0]
    assert refresh(feed, rebuild=True) == {"shop.t": "ok", "shop.empty": "ok"}
    assert feed.rows() == [(2, "newer"), (4, "newest"), (7, "g")]

    feed.append(update(6, "never inserted") | LATER, log_row("Feed", "hello"))
    assert refresh(feed) == {"shop.t": "FEED_ROWS_MISSING", "shop.empty": "FEED_MESSAGE_UNREADABLE"}


def test_small_loads_that_share_a_barrier_keep_their_rows_apart(harness):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "gone before the read")))
    changed, quiet, empty, killed = (Reading(feed, name) for name in ("t", "quiet", "empty", "quiet"))
    for number, each in enumerate((changed, quiet, empty, killed)):
        each.id += number
    text = f'"id":{changed.id},'
    feed.append(quiet.part((1, text)), changed.part((2, "b"), (3, "c")), killed.part((9, "x")))
    feed.append(update(2, "newer"), quiet.part((2, "y")), changed.end(), quiet.end(), empty.end())
    for options in ({}, {"rebuild": True}):
        assert refresh(feed, **options) == {"shop.t": "ok", "shop.quiet": "ok", "shop.empty": "ok"}
        assert [feed.rows(f"shop/{name}") for name in ("t", "quiet", "empty")] == [
            [(2, "newer"), (3, "c")],
            [(1, text), (2, "y")],
            [],
        ]
    assert differences(feed) == [0, 0, 0]

    # Canal has named only one of them, so its later changes say nothing about the others.
    feed.append(update(3, "later") | LATER)
    refresh(feed)
    assert {each.source_table: each.complete_ms for each in feed.store.tables().tables} == {
        "shop.t": LATER["es"],
        "shop.quiet": ENDED_MS,
        "shop.empty": ENDED_MS,
    }
    assert [each[0] for each in take_readings(feed.store.snapshot(), START_MS).complete] == ["lake.shop_t"]


@pytest.mark.parametrize("refreshes_between", [False, True])
def test_load_that_began_first_may_end_last(harness, refreshes_between):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "a")))
    slow = Reading(feed)
    feed.append(slow.part((1, "a"), (2, "b"), (3, "c")), update(2, "newer"), person("DELETE", (3, "c")))
    fast = Reading(feed)
    feed.append(fast.part((1, "a"), (2, "newer")), fast.end(), update(1, "newest"))
    if refreshes_between:
        assert refresh(feed) == {"shop.t": "ok"}
    feed.append(slow.end())
    for options in ({}, {"rebuild": True}):
        assert (refresh(feed, **options), feed.rows()) == ({"shop.t": "ok"}, [(1, "newest"), (2, "newer")])
        assert differences(feed) == [0]


def test_statement_near_the_read_needs_another_load(harness):
    feed, wider = Feed(harness()), {"id": "int", "name": "varchar(20)", "age": "int"}
    feed.append(person("INSERT", (1, "a")))
    during = Reading(feed)
    feed.append(during.part((1, "a"), (2, "b")), canal_ddl("ALTER TABLE t ADD age int"), during.end())
    assert (refresh(feed), feed.rows()) == ({"shop.t": "FEED_ROWS_MISSING"}, [(1, "a")])

    # The names were exchanged before the read, but Canal says so only afterwards.
    before = Reading(feed, **wider)
    feed.append(before.part((1, "a", 30), (2, "b", 40)), before.end())
    assert refresh(feed) == {"shop.t": "ok"}
    feed.append(canal_ddl("ALTER TABLE t RENAME COLUMN id TO age, RENAME COLUMN age TO id"))
    assert refresh(feed) == {"shop.t": "FEED_SCHEMA_CHANGED"}

    again = Reading(feed, **wider)
    changed = canal_rows(
        "INSERT", [{"id": "3", "title": "c", "age": "5"}], id="int", title="varchar(20)", age="int"
    )
    feed.append(again.part((1, "a", 30)), again.end())
    feed.append(canal_ddl("ALTER TABLE t RENAME COLUMN name TO title") | LATER, changed | LATER)
    for options in ({}, {"rebuild": True}):
        assert refresh(feed, **options) == {"shop.t": "ok"}
        assert feed.rows(columns=("id", "title", "age")) == [(1, "a", 30), (3, "c", 5)]


def test_rebuild_keeps_a_load_that_has_partly_expired(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "a")))
    reading = Reading(feed)
    feed.append(person("DELETE", (2, "b")), update(3, "newer"))
    retained = read_log_offsets(feed.harness.store.snapshot()).next_offset
    feed.append(reading.part((1, "a"), (2, "b"), (3, "c")), reading.end(), update(1, "later") | LATER)
    refresh(feed)
    monkeypatch.setattr(FeedLog, "complete_from", lambda *_: retained)
    assert (refresh(feed, rebuild=True), feed.rows()) == ({"shop.t": "ok"}, [(1, "later"), (3, "newer")])


def test_erasure_keeps_the_other_rows_of_a_load(harness):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "bob")))
    reading = Reading(feed)
    feed.append(reading.part((1, "bob"), (2, "ann"), (3, "cy")), reading.end())
    refresh(feed)
    with pytest.raises(BadInput, match=LOADS_TOPIC):
        feed.store.erase("true", "ticket", topic="Feed")
    feed.store.erase("contains(body_text, 'ann')", "ticket")
    assert feed.rows() == [(1, "bob"), (3, "cy")]
    assert (refresh(feed, rebuild=True), feed.rows()) == ({"shop.t": "ok"}, [(1, "bob"), (3, "cy")])


def test_table_that_is_selected_too_late_is_reported(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "a")), person("INSERT", (1, "a"), table="once"))
    feed.refresh(tables="!*.never")
    feed.refresh(tables="*.t")
    feed.append(*(person("INSERT", (2, "b"), table=name) for name in ("once", "never")))
    retained = feed.refresh().next_offset
    feed.append(*(person("INSERT", (3, "c"), table=name) for name in ("once", "never")))
    monkeypatch.setattr(FeedLog, "complete_from", lambda *_: retained)
    found = {each.table: each.code for each in apart_from_start(feed.refresh(tables="*")) if each.code}
    assert found == dict.fromkeys(("shop.once", "shop.never"), "FEED_ROWS_MISSING")


def test_feed_applies_only_its_own_loads_and_reloads_on_request(harness):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "a")))
    own, foreign, unnamed = Reading(feed), Reading(feed, "other"), Reading(feed, "old")
    feed.append(own.part((1, "a"), (2, "b")), own.end(), foreign.end("another lake"), unnamed.end(""))
    assert refresh(feed) == {"shop.t": "ok"}

    assert refresh(feed, reload="shop.t") == {"shop.t": "FEED_RELOAD_PENDING"}
    assert refresh(feed, cancel_reload="shop.t") == {"shop.t": "ok"}

    early = Reading(feed)
    feed.append(early.part((1, "read before the request")))
    assert refresh(feed, reload="shop.*") == {"shop.t": "FEED_RELOAD_PENDING"}
    feed.append(early.end())
    assert refresh(feed) == {"shop.t": "FEED_RELOAD_PENDING"}
    later = Reading(feed)
    feed.append(later.part((3, "c")), later.end())

    feed.store.materialize(to=feed.to, unregister=True)
    feed.to = shutil.move(feed.to, f"{feed.to}-moved")
    assert (refresh(feed, rebuild=True), feed.rows()) == ({"shop.t": "ok"}, [(3, "c")])


def test_damaged_values_are_reported(harness):
    def row(table, kind, *values, op="INSERT", key=("id",)):
        data = [{"id": str(n), "v": each} for n, each in enumerate(values)]
        return canal_rows(op, data, table=table, key=key, id="int", v=kind) | LATER

    feed = Feed(harness())
    loads = [Reading(feed, name, id="int", v="text") for name in ("unicode", "gbk")]
    loads[1].id += 1
    sound = {
        "id": ("int", "1"), "a": ("json", '{"a": [1, "JSON_SET("]}'), "b": ("json", "null"), "c": ("json", '"doc"'),
        "d": ("date", "0000-00-00"), "e": ("datetime(3)", "0000-00-00 00:00:00.000"), "f": ("text", "王芳 ?"),
        "g": ("UUID", "f47ac10b-58cc-4372-a567-0e02b2c3d479"), "h": ("inet6", "::1"), "i": ("json", "-1.5"),
    }  # fmt: skip
    feed.append(
        loads[0].part((1, "\ufffd")),
        loads[0].end(legacy_text=()),
        loads[1].end(legacy_text=("v",)),
        row("unicode", "text", "\ufffd"),
        row("gbk", "text", "Z\ufffdrich"),
        canal_rows("INSERT", [{"id": "1", "a": "\ufffd", "b": "\ufffd"}], table="two", id="int", a="text", b="text"),
        row("gbk_key", "text", "\ufffd", op="DELETE", key=("v",)),
        row("partial", "json", "JSON_REPLACE(v, '$.price', 2)"),
        row("quoted", "json", '{"a"b": 1}'),
        row("months", "date", "2026-01-00", "2026-02-00", key=("v",)),
        row("packed", "uuid", "\x01\x02"),
        canal_rows(
            "INSERT", [{name: each[1] for name, each in sound.items()}], table="sound",
            **{name: each[0] for name, each in sound.items()},
        ),
    )  # fmt: skip
    refresh(feed)
    state = FeedState.of(open_feed(feed.harness.store.spark, feed.to))
    assert {name[1]: entry.problems[0].kind for name, entry in state.tables.items() if entry.problems} == {
        "gbk": "garbled", "gbk_key": "garbled", "partial": "json", "quoted": "json", "months": "partial_date",
        "packed": "packed", "two": "garbled",
    }  # fmt: skip
    assert [each.subject for each in state.tables["shop", "two"].problems] == ["a", "b"]
    harmless = state.tables["shop", "gbk"].problems[0].offset
    assert refresh(feed, ignore_unreadable=harmless)["shop.gbk"] == "ok"
