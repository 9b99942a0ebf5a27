"""A random history of puts, sends, cancellations, deliveries and transactions on a few keys, compared with the model."""

import json
from collections import Counter
from random import Random

import pytest

from commitlake.pipelines.messaging.transaction import TransactionState
from tests.harness import START_MS
from tests.messaging.inbox.drains import DrainingStore
from tests.model.log import read_properties
from tests.model.unique import UniqueTopic
from tests.stored import log_records

HOUR_MS = 3_600_000
KEYS = ("a", "b", "c d", "e")


def random_row(chance, now_ms):
    key = chance.choice(KEYS)
    if chance.random() < 0.2:
        return {"topic": "T", "cancel_unique_key": key}
    timed, half = {"delay_ms": chance.choice((1, 5)) * HOUR_MS}, {"transaction": True, "producer_group": "pg"}
    # Several steps in a row offer the same time, which is at first in the future and then in the past.
    absolute = {"deliver_at_ms": now_ms - (now_ms - START_MS) % (4 * HOUR_MS) + 2 * HOUR_MS}
    return {
        "topic": "T",
        "unique_key": key,
        "body": chance.choice("xxy"),
        **chance.choice(({}, {}, {}, {"tags": "t"})),
        **chance.choice(({}, timed, timed, absolute, half)),
    }


@pytest.mark.slow
def test_unique_topic_agrees_with_the_model(spark, new_store, tmp_path, seed_and_steps):
    (seed, steps), tables = seed_and_steps, new_store(clockAheadMaxSec="0")
    chance, store, model = Random(seed), DrainingStore(spark, tables.uri), UniqueTopic(5 * HOUR_MS // 2)
    store.create_topic("T", unique_for="150m", now_ms=START_MS)
    (inbox := tmp_path / "inbox").mkdir()
    for step in range(steps):
        now_ms, is_send = START_MS + step * HOUR_MS, chance.random() < 0.5
        rows = [random_row(chance, now_ms) for _ in range(8)]
        expected = Counter(model.offer(row, now_ms, is_send) for row in rows)
        del expected["cancellation"]
        path = (inbox if is_send else tmp_path) / f"{step}.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        if is_send:
            result = store.drain(inbox, now_ms=now_ms)
        else:
            result = store.put_messages(str(path), on_bad="quarantine", now_ms=now_ms)
        found = Counter({name: getattr(result, name) for name in ("appended", "duplicates", "rejected")})
        assert found == expected, (step, is_send, rows)
        if chance.random() < 0.4:
            store.dispatch(now_ms=now_ms)
        if chance.random() < 0.5:
            store.deliver(now_ms=now_ms)
            model.deliver(now_ms)
        if chance.random() < 0.5:
            # A check asks only about the half messages of earlier steps.
            commits = chance.random() < 0.7
            state = TransactionState.COMMIT if commits else TransactionState.ROLLBACK
            store.check_transactions(checker={"*": lambda _, state=state: state}, now_ms=now_ms)
            for each in model.with_state("open"):
                if each.time_ms < now_ms:
                    model.end(each, commits, now_ms)
        if step == steps // 2:
            store.erase("unique_key = 'a'", "a test", now_ms=now_ms)
            model.erase("a")
        stored = [
            (properties["UNIQ_KEY"], bytes(each.body).decode())
            for each in log_records(tables)
            if each.topic == "T" and "UNIQ_KEY" in (properties := read_properties(each.properties))
        ]
        assert sorted(stored) == sorted(model.arrived), step
    callable_keys = store.message_states.where("state = 'stored'").select("unique_key").collect()
    expected = [each.key for each in model.with_state("arrived") if not each.is_cancelled]
    assert sorted(row.unique_key for row in callable_keys) == sorted(expected)
