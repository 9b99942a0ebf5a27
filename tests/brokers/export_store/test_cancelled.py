"""An export revives no cancelled message."""

import pytest

from commitlake import BadInput, Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.brokers.export_store.export import Export
from commitlake.pipelines.storage.log.cancelled import cancel_messages
from tests.harness import START_MS, raw
from tests.storage.log.test_cancelled import cancel_records

pytestmark = pytest.mark.slow


def refusal(scenario, directory):
    """Return the places that the refusal lists."""
    with pytest.raises(BadInput) as raised:
        Export(scenario.store, str(directory), START_MS)
    assert raised.value.code == "EXPORT_REVIVES_CANCELLED"
    assert not directory.exists()
    return str(raised.value).partition(": ")[2].partition(". ")[0].split(", ")


def cancel_parked(scenario, *offsets):
    rows = [(offset, offset, None, True) for offset in offsets]
    columns = "source_offset long, origin_offset long, group string, is_parked boolean"
    run = Run("cancel", scenario.store.uri, START_MS, quiet=True)
    with run.at_end:
        cancel_messages(run, scenario.store.spark.createDataFrame(rows, columns))


def test_export_refuses_until_the_groups_have_passed(harness, spark, tmp_path):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    scenario.fill(START_MS, *({"topic": topic, "queue_id": 0} for topic in "TTU"))
    everywhere, in_g, unread = (row.physical_offset for row in scenario.rows())
    failed = {"origin_offset": in_g, "properties": raw(RETRY_TOPIC="T")}
    scenario.append(*({"topic": topic, **failed} for topic in ("%RETRY%g", "%RETRY%h", "%DLQ%g")))
    cancel_records(scenario.store, START_MS, (everywhere, None), (in_g, "g"), (unread, None))
    store.subscribe(group="g", topic="T")
    store.reset_offsets(group="h", topic="T", queue_id=0, to_offset=1)
    assert refusal(scenario, tmp_path / "broker") == [
        "1 message of %RETRY%g unread for group g",
        "1 message of U without a group",
        "2 messages of T unread for group g",
    ]

    rows = store.export_store(str(tmp_path / "rows"), format="parquet")
    assert (rows.messages, rows.cancelled) == (2, 4)
    exported = spark.read.parquet(str(tmp_path / "rows"))
    assert sorted(row.topic for row in exported.collect()) == ["%RETRY%h", "T"]

    scenario.job("dispatch", START_MS)
    for topic, offset in (("T", 2), ("U", 1), ("%RETRY%g", 1)):
        store.reset_offsets(group="g", topic=topic, queue_id=0, to_offset=offset)
    assert Export(scenario.store, str(tmp_path / "broker"), START_MS).size


def test_parked_messages_stay_undelivered(harness, spark, tmp_path):
    scenario = harness()
    store, export = Store(spark, scenario.store.uri), tmp_path / "broker"
    level, timer = {"topic": "T", "delay_level": 17}, {"topic": "T", "delay_ms": 3_600_000}
    scenario.put(START_MS, level, level, timer, {**timer, "body": "kept"})
    first, second, timed, _ = (row.physical_offset for row in scenario.rows())
    store.subscribe(group="g", topic="T")
    # The settled message follows a pending one, and the timer is still needed by other groups.
    cancel_parked(scenario, second)
    cancel_records(scenario.store, START_MS, (timed, "g"))
    assert refusal(scenario, export) == ["2 messages of T parked for group g"]

    cancel_parked(scenario, first, timed)
    scenario.job("export_store", START_MS, "--to", export)
    imported = Store(spark, tmp_path / "imported")
    imported.import_store(str(export))
    assert [row.body_text for row in imported.scheduled_messages.collect()] == ["kept"]
    assert (
        scenario.commitlake("deliver", "--store", imported.uri, "--now", START_MS + 7_200_000).result[
            "delivered"
        ]
        == 1
    )


def test_export_refuses_a_cancelled_timer_that_is_not_settled(harness, tmp_path):
    scenario = harness()
    scenario.put(START_MS, {"topic": "T", "delay_ms": 3_600_000})
    cancel_records(scenario.store, START_MS, (0, None))
    assert refusal(scenario, tmp_path / "broker") == ["1 message of T parked"]


def test_export_refuses_a_cancelled_open_transaction(harness, tmp_path):
    scenario = harness()
    scenario.put(START_MS, {"topic": "T", "transaction": True, "producer_group": "p"})
    cancel_records(scenario.store, START_MS, (0, None))
    assert refusal(scenario, tmp_path / "broker") == ["1 message of T parked"]
