"""A space separates keys, yet a message is found by the key that its producer wrote."""

import pytest

from commitlake import Store
from tests.harness import START_MS
from tests.paths import PROJECT

CASE = PROJECT / "tests" / "data" / "bodies" / "key-with-space" / "messages.jsonl"
TOPIC = "key_with_space"


@pytest.mark.slow
def test_key_with_spaces_is_found(harness, tmp_path):
    store = harness()
    api = Store(store.store.spark, store.store.uri)
    keys = {"one": '{"id": 1}', "two": '{"id": 2}', "reversed": "York New", "longer": "to New York  City"}
    store.put(START_MS, *({"topic": TOPIC, "keys": key, "body": body} for body, key in keys.items()))
    store.job("dispatch", START_MS)
    store.job("put_messages", START_MS, "--input", CASE)  # not indexed yet

    found = store.commitlake(
        "query", "by-key", "New York", "--store", store.store.uri, "--topic", TOPIC
    ).result
    assert (found["found"], found["complete"]) == (2, True)
    assert [row.body_text for row in api.query("by-key", '{"id": 2}', topic=TOPIC).rows.collect()] == ["two"]
    assert "space" in api.query("by-key", "New York", topic=TOPIC, as_broker=True).remark

    file = tmp_path / "keys.txt"
    file.write_text('New York\nNew York City\nCity \n{"id": 1}\n{"id": 3}\n')
    rows = api.query("by-key", topic=TOPIC, keys_from=file).rows.select("key", "body_text")
    assert sorted(rows.collect()) == [
        ("City ", "longer"),
        ("New York", "hello"),
        ("New York", "longer"),
        ("New York City", "longer"),
        ('{"id": 1}', "one"),
    ]
