"""Send-back and redrive requests for unconsumed messages or unreadable targets are rejected."""

from collections.abc import Callable

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.harness import START_MS, StoreHarness


def test_requests_on_one_line_are_all_executed(harness: Callable[..., StoreHarness]) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"}, {"topic": "T"})
    a, b = (row.physical_offset for row in one.rows())
    path = one.directory / "req.jsonl"
    path.write_text(f'{{"physical_offset":{a}}}{{"physical_offset":{b}}}\n')
    assert one.job("send_back", START_MS, "--group", "g", "--input", path).result["sent_back"] == 2
    assert [row.source_offset for row in one.rows()[2:]] == [a, b]


@pytest.mark.slow
def test_half_and_scheduled_messages_cannot_be_sent_back(harness: Callable[..., StoreHarness]) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T", "body": "half", "transaction": "true", "producer_group": "p"},
            {"topic": "T", "body": "later", "deliver_at_ms": START_MS + 10**9})  # fmt: skip
    path = one.input(*[{"physical_offset": row.physical_offset} for row in one.rows()])
    sent = one.run("send_back", START_MS + 1, "--group", "g", "--input", path)
    one.deliver(START_MS + 20_000)
    early = [(row.topic, bytes(row.body)) for row in one.rows() if row.topic == "%RETRY%g"]
    assert sent.exit_status == 2, sent
    assert not early


@pytest.mark.slow
@pytest.mark.parametrize("name", ["req[1].jsonl", "req*.csv", "{a,b}?.parquet"])
def test_request_file_name_is_not_a_glob(harness: Callable[..., StoreHarness], name: str) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"})
    offset = one.rows()[0].physical_offset
    path = one.directory / name
    requests = {
        "jsonl": f'{{"physical_offset":{offset}}}\n'.encode(),
        "csv": f"physical_offset\n{offset}\n".encode(),
    }.get(name.rpartition(".")[2])
    if requests is None:
        pq.write_table(pa.table({"physical_offset": [offset]}), path)
    else:
        path.write_bytes(requests)
    assert one.job("send_back", START_MS, "--group", "g", "--input", path).result["sent_back"] == 1


@pytest.mark.parametrize("topic", ["rmq_sys_wheel_timer", "SCHEDULE_TOPIC_XXXX", "RMQ_SYS_TRANS_HALF_TOPIC"])
def test_redrive_refuses_the_topics_a_put_rejects(harness: Callable[..., StoreHarness], topic: str) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"})
    done = one.run("redrive", START_MS + 1, "--where", "topic='T'", "--to-topic", topic)
    assert done.exit_status == 2, done


@pytest.mark.parametrize("topic", ["bad name", "ReadOnly"])
def test_dry_run_refuses_the_topics_that_the_redrive_rejects(
    harness: Callable[..., StoreHarness], topic: str
) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"})
    one.job("topics", START_MS, "create", "ReadOnly", "--perm", "R")
    for more in ((), ("--dry-run",)):
        rejected = one.job(
            "redrive", START_MS + 1, "--where", "topic='T'", "--to-topic", topic, *more, exit_status=2
        )
        assert topic in rejected.stderr, rejected
