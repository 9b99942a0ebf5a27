"""Half messages and their outcomes. Vectors are numbered as in docs/rocketmq/delay-retry-transaction.md 9."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from commitlake.pipelines.messaging.inputs.requests import with_log_rows
from commitlake.pipelines.messaging.transaction import operation
from commitlake.pipelines.messaging.transaction.end import plan_end
from commitlake.pipelines.messaging.transaction.requests import (
    read_end_requests,
    read_outcomes,
    requests_by_states,
)
from commitlake.pipelines.messaging.transaction.settling import SettlingRun
from commitlake.pipelines.storage.store.scratch import Scratch
from tests.harness import DISCARDED, HALF, OP, START_MS, StoreHarness, lineage, place, raw
from tests.model.log import read_properties
from tests.replication.replicate.test_damaged_master import lose_an_append

ANSWERS = """
from commitlake.pipelines.messaging.transaction import TransactionState

def by_body(message):
    if message.body == b"raises":
        raise ValueError("no idea")
    if (message.topic, message.queue_id) != ("T", 3):
        return None  # a producer gets its half as it has sent it
    return {b"commit": TransactionState.COMMIT, b"rollback": TransactionState.ROLLBACK}.get(message.body)

def unknown(message):
    return TransactionState.UNKNOWN
"""


@pytest.fixture
def answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "answers_of_a_test.py").write_text(ANSWERS)
    monkeypatch.syspath_prepend(str(tmp_path))


def checked(store: StoreHarness, now: int) -> int:
    result = store.job("check_transactions", now, "--checker", "*=answers_of_a_test:unknown").result
    return int(result["checked"])


def half(key: str, body: str = "b", **more: object) -> dict[str, object]:
    return {
        "topic": "T", "queue_id": 3, "unique_key": key, "body": body, "transaction": True, "producer_group": "pg", **more,
    }  # fmt: skip


REJECTED: dict[str, dict[str, Any]] = {
    "the other way round": {"physical_offset": 0, "state": "ROLLBACK"},
    "rolled back and then to be committed": {"physical_offset": 1, "state": "COMMIT"},
    "of another group": {"physical_offset": 2, "state": "COMMIT", "producer_group": "pg2"},
    "of another place in the queue": {"physical_offset": 2, "state": "COMMIT", "queue_offset": 8},
    "of no record": {"physical_offset": 7_777, "state": "COMMIT"},
    "of an id that no message has": {"physical_offset": None, "state": "COMMIT", "message_id": "nonsense"},
    "without a name": {"physical_offset": None, "state": "COMMIT"},
    "of the message that a commit has made": {"physical_offset": 3, "state": "COMMIT"},
}


@pytest.mark.slow
def test_ends_append_once_and_reject_mismatches_vectors_30_and_31(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    store.put(START_MS, half("u1", flag=9), half("u2"), half("u3"))
    h1, h2, h3 = store.rows()
    wanted = [
        {"producer_group": "pg", "physical_offset": h1.physical_offset, "queue_offset": 0, "state": "COMMIT"},
        {
            "producer_group": "pg",
            "physical_offset": h2.physical_offset,
            "queue_offset": 1,
            "state": "rollback",
        },
        {
            "producer_group": "pg",
            "physical_offset": h3.physical_offset,
            "queue_offset": 2,
            "state": "UNKNOWN",
        },
    ]
    result = store.job("end_transactions", START_MS + 1_000, "--input", store.input(*wanted)).result
    assert (result["committed"], result["rolled_back"], result["refused"]) == (1, 1, 0)
    message, mark, rolled_back = store.rows()[3:]
    assert (place(message), message.sys_flag, message.flag) == (("T", 3), 8, 9)
    assert (message.prepared_transaction_offset, message.properties) == (h1.physical_offset, h1.properties)
    assert (message.born_timestamp, message.store_timestamp) == (START_MS, START_MS + 1_000)
    assert lineage(message) == (h1.physical_offset, "commit", "settle")
    assert (place(mark), bytes(mark.body), lineage(mark)) == (
        (OP, 0),
        b"0,",
        (h1.physical_offset, "commit", "mark"),
    )
    assert read_properties(mark.properties) == {"TAGS": "d", "WAIT": "true"}
    assert (bytes(rolled_back.body), lineage(rolled_back)) == (
        b"1,",
        (h2.physical_offset, "rollback", "settle"),
    )
    assert message.append_seq == mark.append_seq == rolled_back.append_seq

    offsets = dict(enumerate(row.physical_offset for row in (h1, h2, h3, message)))
    mismatches = [
        {
            "producer_group": "pg",
            **request,
            "physical_offset": offsets.get(request["physical_offset"], request["physical_offset"]),
        }
        for request in REJECTED.values()
    ]
    again = store.input(*mismatches, *wanted)  # repeated requests are neither applied nor rejected
    run = store.commitlake(
        "end_transactions", "--store", store.store.uri, "--now", START_MS + 2_000, "--input", again
    )
    result = run.result
    assert (result["committed"], result["rolled_back"], result["refused"]) == (0, 0, len(REJECTED))
    reasons = [line for line in run.stderr.splitlines() if line.startswith("refused: ")]
    assert "refused: no message 7777 is in the log" in reasons
    assert 'refused: no message "nonsense" is in the log' in reasons
    assert "refused: a request names no message: give physical_offset or message_id" in reasons
    assert len(store.rows()) == 6
    store.assert_log_invariants()


@pytest.mark.slow
def test_first_end_wins_across_appends(
    harness: Callable[..., StoreHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = harness(storeHost="[2001:db8::1]:10911")
    store.put(START_MS, half("u1"), half("u2"), half("u3"))
    u1, u2, u3 = ({"producer_group": "pg", "physical_offset": row.physical_offset} for row in store.rows())
    ends = store.input(
        {**u1, "state": "ROLLBACK", "producer_group": "another"},
        {**u1, "state": "COMMIT"},
        {**u2, "state": "ROLLBACK"},
        {**u1, "state": "ROLLBACK"},
        {**u2, "state": "ROLLBACK"},
        {**u3, "state": "COMMIT"},
    )
    monkeypatch.setattr(operation, "plan_end", partial(plan_end, limit=2))
    result = store.job("end_transactions", START_MS + 1_000, "--input", ends).result
    assert (result["committed"], result["rolled_back"], result["refused"]) == (2, 1, 2)
    assert [(row.append_seq, *lineage(row)) for row in store.rows()[3:]] == [
        (1, u1["physical_offset"], "commit", "settle"),
        (1, u1["physical_offset"], "commit", "mark"),
        (2, u2["physical_offset"], "rollback", "settle"),
        (2, u3["physical_offset"], "commit", "settle"),
        (2, u3["physical_offset"], "commit", "mark"),
    ]
    assert {row.sys_flag for row in store.rows() if row.topic == OP} == {0x10 | 0x20}  # addresses of 16 bytes
    store.assert_log_invariants()


def test_invalid_state_is_rejected(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    bad = store.input({"producer_group": "pg", "physical_offset": 0, "state": "MAYBE"})
    rejected = store.job("end_transactions", START_MS, "--input", bad, exit_status=2)
    assert 'state is "MAYBE"; expected one of COMMIT' in rejected.stderr


@pytest.mark.parametrize("job", ["put_messages", "run_cycle"])
def test_reserved_batch_id_is_rejected(harness: Callable[..., StoreHarness], job: str) -> None:
    store = harness()
    run = store.job(
        job, START_MS, "--input", store.input(half("c")), "--batch-id", "import:0-5", exit_status=2
    )
    assert run.result["error_code"] == "INVALID_BATCH_ID"


@pytest.mark.parametrize(
    ("read", "name"), [(read_end_requests, "producer_group"), (read_outcomes, "unique_key")]
)
def test_requests_run_as_they_were_validated(
    harness: Callable[..., StoreHarness], read: Callable[..., Any], name: str
) -> None:
    store = harness()
    path = store.input({name: "first", "state": "COMMIT"})
    requests = read(store.store.spark, str(path))
    path.write_text(path.read_text().replace("COMMIT", "MAYBE!"))
    (request,) = requests.collect()
    assert (request[name], request.state) == ("first", "COMMIT")


@pytest.mark.slow
def test_unknown_state_ends_nothing(harness: Callable[..., StoreHarness]) -> None:
    store = harness()
    store.put(START_MS, half("u1"), half("u2"), half("u3"))
    offsets = [row.physical_offset for row in store.rows()]
    states = pa.table({"physical_offset": offsets, "state": ["COMMITTED", "UNKNOWN", "COMMIT"]})
    requests = requests_by_states(store.store.spark, states, from_check=True)
    assert requests is not None
    at, run = store.store.snapshot(), SettlingRun("run", Scratch(store.store, ExitStack()))
    result = plan_end(at, with_log_rows(at, requests), START_MS + 1_000, run).result
    assert (result["committed"], result["rolled_back"], result["refusals"].total) == (1, 0, 1)
    assert result["refusals"].reasons == [
        f'message at {offsets[0]}: its state is "COMMITTED"; expected COMMIT or ROLLBACK'
    ]


@pytest.mark.slow
def test_local_transaction_ends_only_its_own_half_messages(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    rows = [
        half("c", "commit"),
        half("r", "rollback"),
        half("x", "raises"),
        half("n", "nothing"),
        {"topic": "T", "body": "p"},
    ]
    other = store.input(half("other", "commit"))
    store.job("put_messages", START_MS, "--input", other, "--batch-id", "orders:2026-11-23")
    own = (
        "--input",
        store.input(*rows),
        "--batch-id",
        "orders",
        "--local-transaction",
        "answers_of_a_test:by_body",
    )
    run = store.job("put_messages", START_MS, *own).result
    assert (run["appended"], run["committed"], run["rolled_back"], run["unknown"]) == (5, 1, 1, 2)
    again = store.job("put_messages", START_MS + 1, *own).result
    assert (again["appended"], again["already"], again["committed"], again["rolled_back"]) == (0, 5, 0, 0)
    outcomes = store.input(
        {"unique_key": "x", "state": "COMMIT"}, {"transaction_id": "n", "state": "UNKNOWN"}
    )
    checked = store.job(
        "check_transactions", START_MS + 7_000, "--producer-group", "*", "--outcomes", outcomes
    ).result
    assert (checked["checked"], checked["committed"], checked["unknown"]) == (3, 1, 2)
    views = {row.unique_key for row in store.store.half_messages.collect()}
    assert views == {"n", "other"}
    store.assert_log_invariants()


@pytest.mark.slow
def test_local_transaction_waits_for_slaves(harness: Callable[..., StoreHarness], answers: None) -> None:
    store = harness(inSyncReplicas="2")
    source = store.input(half("u1", "commit"), {"topic": "T", "body": "p"})
    put = ("put_messages", START_MS, "--input", source, "--local-transaction", "answers_of_a_test:by_body")
    first = store.job(*put, "--wait-for-replicas", 10)
    assert first.result["send_status"] == "FLUSH_SLAVE_TIMEOUT"
    assert (first.result["committed"], first.result["rolled_back"], first.result["unknown"]) == (0, 1, 0)
    assert "1 half messages are rolled back" in first.stderr
    assert [row.topic for row in store.by_key("u1")] == [HALF]
    # It has ended: put again, it is not run either, slaves or not.
    again = store.job(*put).result
    assert (again["send_status"], again["committed"], again["rolled_back"]) == ("SEND_OK", 0, 0)
    store.assert_log_invariants()


@pytest.mark.slow
def test_local_transaction_covers_re_appended_half_messages(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness(transactionCheckMax="1")
    keys = {"checked": "commit", "rolled": "rollback", "ended": "commit", "discarded": "commit"}
    source = store.input(*[half(key, body, born_timestamp=START_MS) for key, body in keys.items()])
    store.job("put_messages", START_MS, "--input", source)
    _, rolled, ended, discarded = store.rows()
    settles = {"claim": "settle", "topic": HALF, "due_ms": rolled.due_ms}
    of_rolled, of_discarded = (
        {
            "source_offset": row.physical_offset,
            "origin_offset": row.physical_offset,
            "properties": row.properties,
        }
        for row in (rolled, discarded)
    )
    store.append(
        {**settles, **of_rolled, "purpose": "roll"},
        {**settles, **of_discarded, "purpose": "discard", "topic": DISCARDED, "due_ms": None},
    )
    assert checked(store, START_MS + 7_000) == 3
    end = {"producer_group": "pg", "physical_offset": ended.physical_offset, "state": "ROLLBACK"}
    assert (
        store.job("end_transactions", START_MS + 8_000, "--input", store.input(end)).result["rolled_back"]
        == 1
    )
    transaction = ("--local-transaction", "answers_of_a_test:by_body")
    result = store.job("put_messages", START_MS + 9_000, "--input", source, *transaction).result
    assert (result["appended"], result["committed"], result["rolled_back"], result["refused"]) == (0, 1, 1, 0)
    assert [[row.purpose for row in store.by_key(key)] for key in keys] == [
        [None, "check", "commit"], [None, "roll", "check"], [None, "check"], [None, "discard"],
    ]  # fmt: skip
    store.assert_log_invariants()


@pytest.mark.slow
def test_imported_markers_resolve_their_half_messages_vector_36(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    due = {"topic": HALF, "append_id": "import:0-9", "due_ms": START_MS}
    rows = store.append(
        *[
            {**due, "properties": raw(UNIQ_KEY=f"h{n}", PGROUP="pg", REAL_TOPIC="T", REAL_QID=0)}
            for n in range(5)
        ]
    )
    store.append(
        {"topic": OP, "append_id": "import:0-9", "body": b"1,3,", "body_crc": 0, "properties": raw(TAGS="d")}
    )
    store.write_floors(half=2)
    assert checked(store, START_MS + 500) == 2
    # 0 and 1 lie below the floor, whatever the mark says of 1; 3 is listed.
    assert {row.unique_key for row in store.store.half_messages.collect()} == {"h2", "h4"}
    ends = [
        {"producer_group": "pg", "physical_offset": row.physical_offset, "state": "COMMIT"} for row in rows
    ]
    ends.append(ends[0])  # two requests for one half, which the broker had settled
    result = store.job("end_transactions", START_MS + 1_000, "--input", store.input(*ends)).result
    assert (result["committed"], result["refused"]) == (2, 4)
    assert sorted(
        read_properties(row.properties)["UNIQ_KEY"] for row in store.rows() if row.topic == "T"
    ) == ["h2", "h4"]


@pytest.mark.slow
def test_end_resolves_the_newest_copy_vectors_34_35_and_37(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    immune = {"properties": {"CHECK_IMMUNITY_TIME_IN_SECONDS": "60"}, "born_timestamp": START_MS}
    store.put(
        START_MS,
        half("v34", "commit", **immune),
        half("v35", **immune),
        half("v37", "rollback", born_timestamp=START_MS + 50_000),
        half("in time", **immune | {"born_timestamp": START_MS + 1}),
    )
    v34, v35, _, in_time = store.rows()
    end = {"producer_group": "pg", "physical_offset": v34.physical_offset, "state": "COMMIT"}
    assert (
        store.job("end_transactions", START_MS + 5_000, "--input", store.input(end)).result["committed"] == 1
    )
    # v34 is repeated after its immunity, v35 is a millisecond late, and the third is at the limit.
    ends = store.input(*({**end, "physical_offset": row.physical_offset} for row in (v34, v35, in_time)))
    result = store.job("end_transactions", START_MS + 60_001, "--input", ends).result
    assert (result["committed"], result["refused"]) == (1, 1)
    store.put(START_MS + 61_000, half("old", born_timestamp=START_MS + 61_000))
    result = store.job(
        "check_transactions", START_MS + 63_000, "--checker", "*=answers_of_a_test:by_body"
    ).result
    # v35 is asked once its immunity is over; v37 is rolled back; v34 is settled.
    assert (result["checked"], result["committed"], result["rolled_back"], result["unknown"]) == (2, 0, 1, 1)
    committed = [read_properties(row.properties)["UNIQ_KEY"] for row in store.rows() if row.topic == "T"]
    assert committed == ["v34", "in time"]
    store.job("check_transactions", START_MS + 70_000, "--checker", "*=answers_of_a_test:unknown")
    old, *_, copy = store.by_key("old")
    named = store.input({"producer_group": "pg", "physical_offset": old.physical_offset, "state": "COMMIT"})
    assert store.job("end_transactions", START_MS + 71_000, "--input", named).result["committed"] == 1
    message = store.by_key("old")[-1]
    assert (message.topic, message.source_offset, message.prepared_transaction_offset) == (
        "T", copy.physical_offset, old.physical_offset,
    )  # fmt: skip
    assert store.job("end_transactions", START_MS + 72_000, "--input", named).result["committed"] == 0
    store.assert_log_invariants()


@pytest.mark.slow
def test_end_finds_the_newest_copy_beyond_a_lost_one(
    harness: Callable[..., StoreHarness], answers: None
) -> None:
    store = harness()
    store.put(START_MS, half("h"))
    assert [checked(store, START_MS + after_ms) for after_ms in (7_000, 100_000)] == [1, 1]
    first, lost, newest = store.rows()
    lose_an_append(store, lost.append_seq)
    end = store.input({"producer_group": "pg", "physical_offset": first.physical_offset, "state": "COMMIT"})
    for _ in range(2):
        assert store.job("end_transactions", START_MS + 101_000, "--input", end).result["refused"] == 0
    assert [row.source_offset for row in store.rows() if row.topic == "T"] == [newest.physical_offset]
