"""The decisions of `sync` that need no Spark."""

import json
import time
from datetime import datetime

from pyspark.sql.types import StructType

from commitlake.pipelines.lake.names import directory_names
from commitlake.pipelines.storage.body_schemas.proposal import has_only_data_keys
from commitlake.pipelines.storage.body_schemas.shapes import summarize
from commitlake.pipelines.storage.body_schemas.widening import widen
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.workflows.backoff import Pause
from commitlake.pipelines.workflows.daily_maintenance import last_maintenance_hour
from commitlake.pipelines.workflows.sync.decision import (
    Keep,
    KeysAreData,
    NewJson,
    ReadAsText,
    feed_format,
    json_outcome,
)
from commitlake.pipelines.workflows.sync.directories import choose_directory
from tests.workflows.sync.lakes import HEARTBEAT, canal


def placed(topics, lake):
    for topic in topics:
        lake[choose_directory(topic, lake, lake.get)] = topic
    return lake


def test_directories_are_safe_distinct_and_stable():
    topics = ["Orders", "orders", "a%b", "a|b", "a_b", "_delta_log", "%", "Canal", "%DLQ%" + "g" * 250]
    lake = placed(topics, {})
    assert len({name.lower() for name in lake}) == len(topics)
    assert all(name[0].isalnum() and name.replace("_", "").isalnum() and len(name) < 255 for name in lake)
    assert (lake["Orders"], lake[directory_names("Canal")[1]]) == ("Orders", "Canal")
    assert placed(reversed(topics), dict(lake)) == lake


def test_interrupted_creation_keeps_its_directory():
    assert choose_directory("Orders", {"Orders"}, lambda _: None) == "Orders"


def test_pause_doubles_and_outlasts_a_slow_step():
    pause, seconds = None, []
    for _ in range(7):
        pause = Pause.after_failure(pause, time.monotonic())
        seconds.append(pause.seconds)
    assert (seconds, pause.is_over) == ([2, 4, 8, 16, 32, 60, 60], False)
    assert Pause.after_failure(None, time.monotonic() - 100).seconds == 2
    assert Pause.after_failure(pause, time.monotonic() - 100).seconds >= 500


def test_last_maintenance_hour_when_clocks_skip_it():
    def epoch_ms(text):
        return int(datetime.fromisoformat(text).timestamp()) * 1000

    settings = Settings.of({"deleteWhen": "02", "timeZone": "Europe/Berlin"})
    assert last_maintenance_hour(settings, epoch_ms("2026-03-29T12:34+02")) == epoch_ms("2026-03-28T02:00+01")


def test_a_stray_message_does_not_decide_the_format():
    change, other = canal("INSERT", {"id": "1", "item": "tea"}).encode(), json.dumps({"id": 1}).encode()
    assert feed_format([other, change, change]) == "canal"
    assert feed_format([other, other, change]) is None
    assert feed_format([]) is None


def test_messages_without_changes_identify_their_feed():
    query = {
        "database": "",
        "table": "",
        "isDdl": False,
        "type": "QUERY",
        "sql": "DELETE FROM t",
        "data": None,
    }
    assert feed_format([json.dumps(query).encode()]) == "canal"
    assert feed_format([HEARTBEAT.encode()]) == "debezium"
    assert feed_format([HEARTBEAT.replace("io.debezium", "com.example").encode()]) is None


def test_only_bodies_keyed_by_ids_have_no_columns():
    def is_keyed_by_ids(bodies):
        return has_only_data_keys(summarize([json.dumps(each).encode() for each in bodies], None).root)

    assert is_keyed_by_ids({f"sku-{n}": {"stock": n}} for n in range(100))
    assert is_keyed_by_ids({str(n): n} for n in range(1500))
    assert not is_keyed_by_ids({"type": "event", f"field{n}": "x"} for n in range(200))
    assert not is_keyed_by_ids([{str(tag): "x" for tag in range(200)}] * 10)


def test_outcomes_of_a_topic_that_is_no_feed():
    def outcome(bodies, inferred=None, other_tables=()):
        sample = summarize([each.encode() for each in bodies], None)
        return json_outcome(
            sample, len(bodies), inferred, other_tables, lambda root: widen(StructType(), root).fields
        )

    order, by_id = '{"id": 1}', [json.dumps({f"sku-{n}": n}) for n in range(100)]
    new = outcome([order, "test"])
    assert (type(new), new.fields.names) == (NewJson, ["id"])
    assert outcome([order, "test", "test"]) == Keep.NOT_JSON
    assert outcome(["{}"]) == Keep.NO_FIELDS
    assert outcome([order], other_tables=["/lake/raw"]) == ReadAsText("/lake/raw")
    assert outcome([order, "test", "test"], inferred="version 1") == Keep.STILL_JSON
    assert outcome(by_id, inferred="version 1") == KeysAreData("version 1")
