"""A redrive on the executors equals one from the driver, and respects the redrives that come between its appends."""

from functools import partial

import pytest

from commitlake.pipelines.messaging.retry import redrive, redrive_operation, redrive_order, redrive_selection
from commitlake.pipelines.storage.log import backlog
from tests.harness import START_MS, raw
from tests.storage.log.test_cancelled import cancel_records

pytestmark = pytest.mark.slow

DEAD = ("--where", "topic = '%DLQ%g'")


def use_executors(monkeypatch, append_rows):
    for module in (redrive_operation, redrive_order, redrive_selection):
        monkeypatch.setattr(module, "FEW_COPIES", 1)
    monkeypatch.setattr(redrive_order, "BLOCK_BYTES", 256)
    monkeypatch.setattr(redrive_operation, "plan_redrive", partial(redrive.plan_redrive, limit=append_rows))


def with_dead_letters(store, count):
    """Append messages, and then their dead letters in reverse order. The first dead letter has no lineage."""
    originals = store.append(
        *({"queue_id": n % 3, "body": b"%d" % n, "properties": raw(UNIQ_KEY=n)} for n in range(count))
    )
    dead = [
        {
            "topic": "%DLQ%g",
            "body": row.body,
            "properties": row.properties + raw(RETRY_TOPIC="T"),
            "origin_offset": row.physical_offset,
        }
        for row in reversed(originals)
    ]
    dead[0]["origin_offset"] = None
    store.append(*dead)
    return store


def redriven(store):
    return [row for row in store.rows() if row.purpose == "redrive"]


def test_log_equals_that_of_the_driver(harness, monkeypatch, spark):
    few = harness()
    few.job("topics", START_MS, "create", "T", "--queues", 4)
    many = with_dead_letters(few, 8).copied("many")
    few.job("redrive", START_MS, *DEAD, "--all-groups")
    use_executors(monkeypatch, 3)
    cached = spark.sparkContext._jsc.getPersistentRDDs().size()
    runs = [many.job("redrive", START_MS, *DEAD, "--all-groups", *more) for more in (("--limit", 4), ())]
    assert [(run.result["redriven"], run.result["already"]) for run in runs] == [(4, 0), (4, 4)]
    expected, found = (
        [row.asDict() | {"append_id": "", "append_seq": 0} for row in redriven(each)] for each in (few, many)
    )
    assert [(row["body"], row["queue_id"]) for row in found] == [(b"%d" % n, n % 3) for n in range(8)]
    assert found == expected
    assert spark.sparkContext._jsc.getPersistentRDDs().size() <= cached


def test_append_skips_dead_letters_that_were_redriven_or_cancelled_since_the_staging(harness, monkeypatch):
    store, stage_copies = with_dead_letters(harness(), 4), backlog.stage_copies
    _, taken, _, cancelled = (row for row in store.rows() if row.topic == "%DLQ%g")

    def overtaken(*arguments):
        monkeypatch.setattr(backlog, "stage_copies", stage_copies)
        staged = stage_copies(*arguments)
        lineage = {"source_offset": taken.physical_offset, "purpose": "redrive", "claim": "redrive:other"}
        store.append({"topic": "T", "body": b"other", "origin_offset": taken.origin_offset, **lineage})
        cancel_records(store.store, START_MS, (cancelled.physical_offset, "g"))
        return staged

    use_executors(monkeypatch, 2)
    monkeypatch.setattr(backlog, "stage_copies", overtaken)
    result = store.job("redrive", START_MS, "--where", "topic = '%DLQ%g' AND error IS NULL").result
    assert (result["redriven"], result["already"], result["skipped"]) == (2, 1, 1)
    assert [row.body for row in redriven(store)] == [b"other", b"1", b"3"]
