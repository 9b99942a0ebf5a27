"""The browser agrees with `message_states` about messages that a group has left out."""

import pytest

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.monitoring.ui.details import message_details
from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.monitoring.ui.results import find_messages
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.schemas import CONSUMER_OFFSETS, OFFSET_HISTORY, SKIPS
from tests.harness import START_MS
from tests.storage.log.test_cancelled import cancel_records

pytestmark = pytest.mark.slow


def test_states_and_timelines_show_what_was_left_out(harness):
    one = harness()
    keys = ("early", "filtered", "old", "read", "cancelled")
    one.put(START_MS, *({"topic": "T", "queue_id": 0, "unique_key": key} for key in keys))
    store, offsets = one.store, dict(zip(keys, (row.physical_offset for row in one.rows()), strict=True))
    cancel_records(store, START_MS + 1, (offsets["read"], None), (offsets["cancelled"], "g"))
    queue = {"group": "g", "topic": "T", "queue_id": 0, "client_id": "", "generation": 0}
    start = queue | {"sequence": 0, "cause": "start", "read_from": 0, "read_to": 0, "next_offset": 1}
    change = queue | {"sequence": 1, "cause": "filter", "read_from": 1, "read_to": 2, "next_offset": 2}
    old = dict.fromkeys(("source_offset", "origin_offset"), offsets["old"])
    tables = (
        (CONSUMER_OFFSETS, [queue | {"next_offset": 4}]),
        (OFFSET_HISTORY, [start, change | {"expression_type": "SQL92", "expression": "a > 1"}]),
        (SKIPS, [queue | old | {"reason": "too_old", "skipped_ms": START_MS + 2}]),
    )
    for table, rows in tables:
        frame = frame_of(
            store.spark, [{name: row.get(name) for name in table.names} for row in rows], table.columns
        )
        key = "g" if table.numbered_by == "group" else ""
        commit(store, lambda at, write=(table, frame, key): Plan((at.append(*write),)))

    snapshot = store.snapshot()
    page = find_messages(snapshot, SearchRequest(topic="T"))
    assert {each.record.unique_key: (each.status.state, each.status.note) for each in page.messages} == {
        "early": ("skipped", "by g, before the group's start"),
        "filtered": ("filtered_out", "by g, because the group selects only “a > 1”"),
        "old": ("skipped", "by g, too old"),
        "read": ("consumed", "by g"),
        "cancelled": ("cancelled", "for g"),
    }
    skipped = find_messages(snapshot, SearchRequest(state="skipped")).messages
    assert [each.record.unique_key for each in skipped] == ["old", "early"]
    assert [each.title for each in message_details(snapshot, offsets["old"]).events] == ["Stored", "Left out"]
