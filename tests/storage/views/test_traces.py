"""The `message_traces` view."""

import pytest

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.storage.views.traces import MESSAGE_TRACES


def test_each_record_type_is_decoded(spark):
    body = (
        "SubBefore|1000|R|g|req|ID|2|a b;SubAfter|req|ID|7|false|null|2;"
        "EndTransaction|1000|R|p|T|ID|tag|k|host|2|TX|COMMIT_MESSAGE|true;Recall|1000|R|p|T|ID|true;Pub|oops;"
    ).translate(str.maketrans("|;", "\x01\x02"))
    messages = frame_of(
        spark,
        [("RMQ_SYS_TRACE_TOPIC", body, "h", 0), ("RMQ_SYS_TRACE_TOPIC", None, "h", 9), ("T", body, "h", 20)],
        "topic string, body_text string, born_host string, physical_offset long",
    )
    before, after, end, recall, malformed, unreadable = spark.sql(
        MESSAGE_TRACES.text, messages=messages
    ).collect()
    assert (before.group, before.reconsume_times, before.keys, before.trace_time.timestamp()) == (
        "g",
        2,
        ["a", "b"],
        1,
    )
    assert (after.request_id, after.cost_ms, after.success, after.return_type) == (
        "req",
        7,
        False,
        "EXCEPTION",
    )
    assert (end.transaction_id, end.transaction_state, end.from_transaction_check) == (
        "TX",
        "COMMIT_MESSAGE",
        True,
    )
    assert (recall.unique_key, recall.success) == ("ID", True)
    assert (malformed.trace_type, malformed.trace_time) == ("Pub", None)
    assert (unreadable.trace_type, unreadable.trace_offset) == (None, 9)


@pytest.mark.slow
def test_java_client_traces_match_their_messages(real_broker):
    store = real_broker("4.9.7-plain").store
    traces = store.message_traces.collect()
    assert {row.trace_type for row in traces} == {"Pub"}  # only the producers had tracing enabled
    assert all(row.unique_key for row in traces)
    sent = {row.message_id: (row.unique_key, row.tags, row.keys) for row in traces}
    first = store.messages.where("topic = 'Orders' AND queue_offset < 5").drop("body_text").collect()
    assert len(first) == 20
    assert [sent[row.message_id] for row in first] == [(row.unique_key, row.tags, row.keys) for row in first]
