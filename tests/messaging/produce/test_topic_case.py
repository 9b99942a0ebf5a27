"""A put creates no topic that differs from an existing one only in case."""

import pytest

from commitlake import BadInput, Producer
from commitlake.pipelines.messaging.produce.put_topics import PutTopics
from commitlake.pipelines.storage.metadata.topics import TopicConfig
from commitlake.pipelines.storage.rocketmq.settings import Settings
from tests.messaging.inbox.drains import DrainingStore
from tests.stored import log_records, table_rows


@pytest.mark.parametrize(
    ("existing", "topic", "is_refused"),
    [
        (["orders"], "Orders", True),
        (["Orders"], "orders", True),
        (["orders"], "orders", False),
        (["orders"], "order", False),
        (["orders", "Orders"], "Orders", False),
        (["BenchmarkTest"], "benchmarktest", False),
        (["%RETRY%billing"], "%RETRY%Billing", False),
    ],
)
def test_only_a_missing_variant_of_a_users_topic_is_refused(existing, topic, is_refused):
    topics = PutTopics({name: TopicConfig(name) for name in existing}, Settings())
    assert (topic in topics.input_violations([topic])) == is_refused
    assert topics.violations([topic]) == {}, "an archive copies every topic"


@pytest.mark.slow
def test_variant_is_invalid_until_it_is_created(spark, new_store, tmp_path):
    tables, source, inbox = new_store(), tmp_path / "orders.csv", tmp_path / "inbox"
    store = DrainingStore(spark, tables.uri)
    store.create_topic("orders")
    source.write_text("topic,body\norders,a\nOrders,b\n")
    for attempt in (lambda: store.put_messages(source), lambda: store.send("Orders", "b")):
        with pytest.raises(BadInput, match=r"'orders'.*topics create Orders") as failure:
            attempt()
        assert failure.value.code == "INVALID_ROWS"
    for topic in ("Orders", "orders"):
        Producer(inbox).send(topic, "sent")
    drained = store.drain(inbox)
    assert (drained.appended, drained.created_topics, len(table_rows(tables, "rejected_messages"))) == (
        1,
        (),
        1,
    )
    store.create_topic("Orders")
    store.put_messages(source)
    assert [each.topic for each in log_records(tables)] == ["orders", "orders", "Orders"]
