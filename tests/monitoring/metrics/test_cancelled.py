"""The metrics, the report and `consumer-status` count cancelled and skipped messages as `message_states` does."""

import pytest

from commitlake import Store
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.monitoring.report import failures
from commitlake.pipelines.monitoring.report.overview import sections
from commitlake.pipelines.monitoring.report.queries import run_queries
from commitlake.pipelines.reading.query.consumers import consumer_status
from commitlake.pipelines.reading.query.queues import awaiting_dispatch
from tests.harness import START_MS
from tests.monitoring.report.page_rows import FULL, NOW, found
from tests.storage.log.test_cancelled import cancel_records


@pytest.mark.slow
def test_counts_agree_with_the_view(harness, spark):
    scenario = harness()
    store = Store(spark, scenario.store.uri)
    scenario.fill(START_MS, *[{"topic": "T", "queue_id": 0}] * 4)
    _, unread, dead, _ = (row.physical_offset for row in scenario.rows())
    store.reset_offsets(group="g", topic="T", queue_id=0, to_offset=1)
    cancel_records(scenario.store, START_MS, (unread, "g"))
    assert awaiting_dispatch(scenario.store.snapshot()) == 0
    listener = ("--listener", "tests.monitoring.report.accepting:reject", "--max-reconsume-times", 0)
    scenario.job("consume", START_MS + 1, "--group", "g", "--topic", "T", *listener)
    cancel_records(scenario.store, START_MS + 2, (dead, None))

    states = store.message_states.where("`group` = 'g'").orderBy("physical_offset").select("state").collect()
    assert [row.state for row in states] == ["skipped", "cancelled", "cancelled", "dead_lettered"]
    snapshot = scenario.store.snapshot()
    readings = take_readings(snapshot, START_MS + 3)
    assert readings.dead_letters == [("g", 1)]
    assert readings.skipped == [("g", "cancelled", 1), ("g", "reset", 1)]
    assert consumer_status(snapshot, "g").first().skipped == {"cancelled": 1, "reset": 1}
    report = run_queries(snapshot, [failures.DEAD_LETTERS, failures.NEWEST_DEAD_LETTERS])
    assert (report["dead"].total("cancelled"), len(report["newest-dead"].rows)) == (1, 1)


def test_report_lists_skipped_messages_by_reason():
    shown = sections(found(FULL), NOW, skipped=[("g", "too_old", 3)])
    (groups,) = (each for each in shown if each.anchor == "groups")
    assert groups.tables[-1].rows == [{"group": "g", "reason": "too_old", "messages": 3}]
