"""The states of a real broker's messages agree with the SQL views."""

from collections import Counter

import pytest

from commitlake.pipelines.monitoring.ui.positions import ReadPositions
from commitlake.pipelines.monitoring.ui.related import newest_records, read_histories
from commitlake.pipelines.monitoring.ui.request import SearchRequest
from commitlake.pipelines.monitoring.ui.results import find_messages
from commitlake.pipelines.monitoring.ui.states import group_statuses, message_status
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.states import State
from commitlake.schemas import COMMITLOG

pytestmark = pytest.mark.slow


def test_states_agree_with_the_views(dispatched_broker):
    snapshot = dispatched_broker("a").snapshot()
    positions, views = ReadPositions.read(snapshot), ViewReader(snapshot)
    histories = read_histories(snapshot, positions, newest_records(snapshot.read(COMMITLOG), positions))

    def in_view(name: str) -> set[int]:
        offsets = views.frame(name).select("physical_offset").collect()
        return {histories[offset].records[0].physical_offset for (offset,) in offsets}

    def having(test) -> set[int]:
        return {
            history.records[0].physical_offset
            for history in histories.values()
            if any(map(test, (message_status(history), *group_statuses(history).values())))
        }

    assert having(lambda status: status.due_ms is not None) == in_view("scheduled_messages") != set()
    assert having(lambda status: status.state == State.OPEN_TRANSACTION) == in_view("half_messages")
    assert having(lambda status: status.state == State.DEAD_LETTERED) == in_view("dead_letters") != set()
    # The browser links records in Python, and the view in SQL.
    firsts = {history.copies[0].physical_offset for history in histories.values() if history.copies}
    assert {row.physical_offset for row in views.frame("message_states").collect()} == firsts


def test_records_of_a_broker_are_counted_as_messages(dispatched_broker):
    store = dispatched_broker("a")
    # Each batch of seven shares one unique key and born timestamp.
    assert find_messages(store.snapshot(), SearchRequest(topic="BatchTopic")).total == 70
    transactions = find_messages(store.snapshot(), SearchRequest(topic="TxTopic")).messages
    assert Counter(message.status.state for message in transactions) == {
        State.STORED: 12,
        State.ROLLED_BACK: 6,
        State.DISCARDED: 6,
    }
