"""An erasure names the inputs that may still hold its messages."""

import json

import pytest

from commitlake import Store

pytestmark = pytest.mark.slow


def listed(places, start):
    (place,) = (place for place in places if place.startswith(start))
    return [name.rpartition("/")[2] for name in place.rpartition(": ")[2].split(", ")]


def test_every_input_is_named_or_its_batch_is(spark, new_store, tmp_path):
    store = Store(spark, new_store().uri)

    def written(name, *more):
        path = tmp_path / f"{name}.jsonl"
        rows = [*more, {"topic": "T", "body": name}]
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        return str(path)

    first = written("first", {"topic": "not a topic", "body": "rejected"})
    store.put_messages(first, on_bad="quarantine")
    store.put_messages(written("fresh"), batch_id="fresh")
    store.put_messages(first, batch_id="again", on_bad="quarantine")
    store.put_messages([str(tmp_path / "fresh.jsonl"), written("new")], batch_id="mixed")
    store.put_messages(spark.createDataFrame([("T", "frame")], "topic string, body string"))

    found = store.erase(where="topic = 'T'", reason="test", dry_run=True).out_of_reach
    assert listed(found, "the inputs of the puts") == ["first.jsonl", "fresh.jsonl", "new.jsonl"]
    assert listed(found, "whatever else was put") == ["again", "mixed"]
