"""The SQL views over a store's tables."""

import pytest

from commitlake.pipelines.storage.rocketmq.decompression import unpacked
from commitlake.pipelines.storage.rocketmq.properties import properties_map
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.messages import properties_sql
from commitlake.pipelines.storage.views.read import VIEWS
from commitlake.pipelines.storage.views.view import View
from commitlake.schemas import TABLES
from commitlake.schemas.commitlog import MESSAGE_COLUMNS
from tests.reading.query.golden import cases

NAME_END, END = "\x01", "\x02"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        (f"A{NAME_END}v{END}", {"A": "v"}),
        (f"A{NAME_END}v", {"A": "v"}),  # the last 0x02 may be missing
        (f"A{NAME_END}{END}{NAME_END}v{END}AB{NAME_END}{END}bad{END}", {}),
        (f"K{NAME_END}v{NAME_END}w{END}", {"K": f"v{NAME_END}w"}),
        (f"A{NAME_END}1{END}B{NAME_END}2{END}A{NAME_END}3{END}", {"A": "3", "B": "2"}),
        (f"A{NAME_END}1{END}A{NAME_END}{END}", {"A": "1"}),
        (f"🚀{NAME_END}中文{END}", {"🚀": "中文"}),
        (f"{END}{END}", {}),
        (f"A{NAME_END}1{END}AB{NAME_END}A\n{END}B{NAME_END} {END}", {"A": "1", "AB": "A\n", "B": " "}),
        (f"A{NAME_END}1\n{END}A{NAME_END}2", {"A": "2"}),
        (f"A{NAME_END}1{END}{END}B{NAME_END}2{END}{END}", {"A": "1", "B": "2"}),
        (None, None),
    ],
)
def test_properties_are_decoded_as_a_broker_does(spark, text, expected):
    rows = spark.createDataFrame([(text,)], "text string")
    (row,) = rows.select(properties_map(rows.text).alias("column")).collect()
    (same,) = rows.selectExpr(f"{properties_sql('text')} AS sql").collect()
    assert row.column == expected
    assert same.sql == expected


def test_view_declares_its_inputs():
    assert View("v", "", "SELECT * FROM {messages} AS m JOIN {topics} AS t ON true").reads == (
        "messages",
        "topics",
    )


def test_every_view_reads_tables_and_earlier_views_only():
    known = {table.name for table in TABLES}
    for view in VIEWS.values():
        assert set(view.reads) <= known
        known.add(view.name)


@pytest.mark.slow
def test_empty_store_shows_only_its_empty_queues(store: StoreTables):
    rows = {name: getattr(store, name).collect() for name in VIEWS}
    assert [name for name in rows if rows[name]] == ["topic_status"]
    assert sorted(map(tuple, rows["topic_status"])) == sorted(
        (topic.topic, queue_id, 0, 0, None)
        for topic in store.topics.collect()
        for queue_id in range(topic.read_queue_nums)
    )
    assert store.messages.columns[: len(MESSAGE_COLUMNS)] == [*MESSAGE_COLUMNS]


def test_messages_match_the_broker_decoder(golden_a: StoreTables):
    wanted = {message["commitLogOffset"]: message for message in cases("a", "message")}
    rows = golden_a.messages.select(
        "physical_offset", "message_id", "properties", "tags", "unique_key", "keys"
    ).collect()
    assert len(rows) == 958
    for row in rows:
        message = wanted[row.physical_offset]
        properties = message["properties"]
        assert (row.message_id, row.properties) == (message["msgId"], properties)
        assert (row.tags, row.unique_key) == (properties.get("TAGS"), properties.get("UNIQ_KEY"))
        assert row["keys"] == [word for word in properties.get("KEYS", "").split(" ") if word]


def test_body_text_is_set_for_utf8_bodies(golden_a: StoreTables):
    rows = golden_a.messages.select("sys_flag", "body", "body_text").collect()
    for row in rows:
        try:
            text = unpacked(bytes(row.body), row.sys_flag, 10**8).decode()
        except UnicodeDecodeError:
            text = None
        assert row.body_text == text
    assert {row.body_text is None for row in rows} == {True, False}


def test_queue_status_matches_the_broker(golden_a: StoreTables):
    found = {
        (row.topic, row.queue_id): (row.min_offset, row.max_offset) for row in golden_a.topic_status.collect()
    }
    for queue in cases("a", "queue"):
        assert found[queue["topic"], queue["queueId"]] == (queue["min"], queue["max"])


def test_retries_and_dead_letters_have_their_group(golden_a: StoreTables):
    assert {row["group"] for row in golden_a.retries.collect()} == {"CG_ORDER"}
    assert golden_a.retries.count() == 42
    assert {row.original_topic for row in golden_a.dead_letters.collect()} == {"OrderTopic"}
    assert golden_a.dead_letters.count() == 21
