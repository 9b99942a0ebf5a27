"""A cancellation stays in the log as long as any other record of its message, and no longer."""

import pytest
from pyspark.sql import Row

from commitlake.pipelines.maintenance.retention import expire
from commitlake.pipelines.maintenance.retention.consumption import retained_history
from commitlake.pipelines.maintenance.retention.policy import HOUR_MS, Retention
from commitlake.pipelines.storage.log import cancelled
from commitlake.pipelines.storage.log.cancelled import read_cancellations
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.log_offsets import LogOffsets
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.schemas import OFFSET_HISTORY, SKIPS
from tests.harness import START_MS, apply_retention
from tests.storage.log.test_cancelled import cancel_records

FILLER = {"topic": "F", "queue_id": 0, "body": "b" * 850}
FIRST_MS, SECOND_MS, DUE_MS, LAST_MS = (START_MS + hours * HOUR_MS for hours in (1, 2, 100, 101))


def skip(offset, group="g"):
    return Row(*SKIPS.names)(group, "", offset, offset, 0, "too_old", START_MS)


def history(sequence, read_from, read_to, next_offset, group="g", **more):
    values = dict.fromkeys(OFFSET_HISTORY.names) | {
        "group": group, "topic": "T", "queue_id": 0, "client_id": "", "sequence": sequence, "cause": "reset",
        "read_from": read_from, "read_to": read_to, "behind": {}, "next_offset": next_offset, "generation": sequence,
    }  # fmt: skip
    return Row(**values | more)


def append(store, table, *rows, key=""):
    commit(store, lambda at: Plan((at.append(table, rows, key=key),)))


def cancellations(store):
    """Return the origin and group of those that consumers see, after checking that the log has the same."""
    snapshot = store.snapshot()
    found = read_cancellations(snapshot)
    rows = [] if found is None else sorted(map(tuple, found.collect()))
    assert store.commitlog.where(f"topic = '{CANCELLATION_TOPIC}'").count() == len(rows)
    return rows


def close_segment(one, now_ms):
    one.put(now_ms, FILLER)
    one.job("dispatch", now_ms)


@pytest.mark.slow
def test_cancellation_is_rolled_until_its_message_expires(harness, monkeypatch):
    one = harness(mappedFileSizeCommitLog="1000")
    one.put(START_MS, {"topic": "T", "queue_id": 0}, {"topic": "T", "deliver_at_ms": DUE_MS})
    plain, timer = (row.physical_offset for row in one.rows())
    cancel_records(one.store, START_MS, (plain, None), (timer, "a"), (timer, "b"))
    close_segment(one, FIRST_MS)
    filler = one.rows()[-1].physical_offset
    append(one.store, SKIPS, skip(plain), skip(filler))
    append(one.store, OFFSET_HISTORY, history(0, 0, 0, 1), history(1, 1, 1, 1), history(2, 1, 1, 1))

    assert apply_retention(one.store.uri, FIRST_MS, 1).rolled == 3
    assert cancellations(one.store) == [(timer, "a"), (timer, "b")]
    snapshot = one.store.snapshot()
    assert snapshot.rows(SKIPS) == (skip(filler),)
    assert snapshot.rows(OFFSET_HISTORY) == (history(1, 1, 1, 1), history(2, 1, 1, 1))

    close_segment(one, SECOND_MS)
    with monkeypatch.context() as patch:
        patch.setattr(cancelled, "FEW_COPIES", 1)
        assert apply_retention(one.store.uri, SECOND_MS, 1).rolled == 3
    assert cancellations(one.store) == [(timer, "a"), (timer, "b")]
    one.job("validate", SECOND_MS, "--full")

    assert one.deliver(DUE_MS)["delivered"] == 1
    close_segment(one, LAST_MS)
    assert apply_retention(one.store.uri, LAST_MS, 1).rolled == 0
    assert cancellations(one.store) == []


@pytest.mark.slow
def test_retry_after_the_cancellation_keeps_it(harness, monkeypatch):
    one = harness(mappedFileSizeCommitLog="1000")
    one.fill(START_MS, {"topic": "T", "queue_id": 0})
    cancel_records(one.store, START_MS, (0, "g"))
    close_segment(one, FIRST_MS)
    interrupted = one.copied("interrupted")
    send_back = ("send_back", FIRST_MS, "--group", "g", "--input", one.input({"physical_offset": 0}))

    one.job(*send_back)
    with monkeypatch.context() as patch:
        patch.setattr(expire, "is_slave", lambda _: True)
        step = expire.plan_expiry(one.store.snapshot(), FIRST_MS, Retention(1, 1), "run").result
    assert (step["candidates"].log_start, step["has_cancellations"]) == (0, False)

    commit(interrupted.store, lambda at: expire.plan_expiry(at, FIRST_MS, Retention(1, 1), "killed"))
    interrupted.job(*send_back)
    outcome = apply_retention(interrupted.store.uri, FIRST_MS, 1)
    assert (outcome.segments, outcome.rolled) == (1, 1)
    assert cancellations(interrupted.store) == [(0, "g")]


@pytest.mark.slow
def test_erasure_neither_matches_nor_changes_a_cancellation(harness):
    one = harness()
    one.put(START_MS, *({"topic": "T", "keys": key, "born_host": "10.1.2.3:4"} for key in ("ann", "bob")))
    ann, bob = (row.physical_offset for row in one.rows())
    cancel_records(one.store, START_MS, (ann, "g"), (bob, "g"))
    before = one.rows()

    one.job(
        "erase", START_MS, "--reason", "request", "--where", "keys IS NULL OR NOT array_contains(keys, 'bob')"
    )
    after = one.rows()
    assert [row.born_host for row in after] == ["0.0.0.0:0", "10.1.2.3:4", "0.0.0.0:0", "0.0.0.0:0"]
    assert after[1:] == before[1:]
    assert cancellations(one.store) == [(ann, "g"), (bob, "g")]


@pytest.mark.parametrize(("start", "sequences"), [(0, [0, 1, 2, 3, 4]), (30, [1, 3, 4]), (100, [3, 4])])
def test_history_stays_while_its_range_has_messages(start, sequences):
    rows = [history(0, 0, 0, 20), history(1, 20, 100, 10), history(2, 10, 20, 30), history(3, 30, 30, 30)]
    rows.append(history(4, 30, 30, 30))
    log_offsets = LogOffsets(0, 0, 0, 0, {("T", 0): 100}, {("T", 0): start})
    assert [row.sequence for row in retained_history(reversed(rows), log_offsets)] == sequences
