"""`commitlake metrics` and the metrics endpoint."""

import os
import re
import socket
import time
import urllib.error
import urllib.request

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from commitlake import ConsumeStatus, Producer, Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.metrics import server
from commitlake.pipelines.monitoring.metrics.job_metrics import count_quarantined
from commitlake.pipelines.monitoring.metrics.readings import take_readings
from commitlake.pipelines.monitoring.metrics.server import serve_metrics
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from tests.harness import START_MS
from tests.rows_read import rows_read


def samples(text):
    """Values by (name without prefix, label values sorted by label name)."""
    return {
        (
            each.name.removeprefix("commitlake_"),
            *(value for _, value in sorted(each.labels.items())),
        ): each.value
        for family in text_string_to_metric_families(text)
        for each in family.samples
    }


@pytest.mark.slow
def test_cluster_metrics_match_each_store(commitlake, harness, real_broker, tmp_path):
    broker, local = real_broker("4.9.7-plain"), harness()
    Store(local.store.spark, local.store.uri).create_topic("T")  # `harness` does not record its CLI runs
    local.put(
        START_MS,
        {"topic": "T"},
        {"topic": "T", "delay_ms": 60_000},
        {"topic": "T", "transaction": True, "producer_group": "p"},
    )
    (tmp_path / "cluster.toml").write_text(f'[brokers]\na = "{local.store.uri}"\nb = "{broker.store.uri}"')
    run = commitlake("metrics", "--cluster", tmp_path / "cluster.toml", "--now", START_MS + 100_000)
    assert run.exit_status == 0, run.stderr
    found = samples("\n".join(run.lines) + "\n")
    assert run.result["metrics"] == len(found)
    billing = [
        row
        for row in broker.answers["consumer_progress"]
        if (row["group"], row["topic"]) == ("billing", "Orders")
    ]
    expected = {
        ("dispatch_lag_messages", "a"): 3,
        ("dispatch_lag_seconds", "a"): 100,
        ("scheduled_messages", "a"): 1,
        ("oldest_overdue_message_age_seconds", "a"): pytest.approx(40, abs=1),  # rounded to a timer slot
        ("open_transactions", "a"): 1,
        ("oldest_open_transaction_age_seconds", "a"): 100,
        ("dispatch_lag_messages", "b"): 0,
        ("consumer_lag_messages", "b", "billing", "Orders"): sum(
            row["max_offset"] - row["next_offset"] for row in billing
        ),
        ("dead_letters", "b", "billing"): broker.store.commitlog.where("topic = '%DLQ%billing'").count(),
    }
    assert {key: found[key] for key in expected} == expected
    assert 0 < time.time() - found["job_last_success_timestamp_seconds", "a", "topics"] < 86_400


@pytest.mark.slow
def test_endpoint_reports_idle_rounds_as_successes(store, capsys):
    run, broker = Run("run_cycle", store.uri, START_MS), store.settings["brokerName"]
    with run.at_end, serve_metrics(run, 0) as round_succeeded:
        url = re.search(r"http://127\.0\.0\.1:\d+/metrics", capsys.readouterr().err)[0]

        def scrape():
            request = urllib.request.Request(
                url, headers={"Accept": "application/openmetrics-text; version=1.0.0"}
            )
            with urllib.request.urlopen(request, timeout=10) as response:
                return samples(response.read().decode())

        round_succeeded()
        deadline = time.monotonic() + 90
        while not scrape() and time.monotonic() < deadline:
            time.sleep(0.2)
        run.fixed_now_ms = START_MS + 5_000
        round_succeeded()
        assert scrape()["job_last_success_timestamp_seconds", broker, "run_cycle"] == START_MS / 1000 + 5
        assert scrape()["open_transactions", broker] == 0


@pytest.mark.slow
def test_log_without_consumers_or_waiting_messages_is_not_scanned(harness):
    plain = harness()
    plain.put(START_MS, *({"topic": "Orders"} for _ in range(300)))
    plain.job("dispatch", START_MS)
    read_log_offsets(
        plain.store.snapshot()
    )  # every job reads the appends since the checkpoint of the offsets
    assert rows_read(plain.store.spark, lambda: take_readings(plain.store.snapshot(), START_MS)) < 100


def test_health_check_fails_when_rounds_have_stopped(store, capsys, monkeypatch):
    monkeypatch.setattr(server, "STALLED_SECONDS", 3_600)
    run = Run("run_cycle", store.uri)
    with run.at_end, serve_metrics(run, 0):
        url = re.search(r"http://127\.0\.0\.1:\d+", capsys.readouterr().err)[0] + "/healthz"
        with urllib.request.urlopen(url) as response:
            assert response.status == 200
        monkeypatch.setattr(server, "STALLED_SECONDS", 0)
        with pytest.raises(urllib.error.HTTPError) as failure:
            urllib.request.urlopen(url)
        assert failure.value.code == 503


@pytest.mark.slow
def test_unread_rejected_and_quarantined_messages_are_measured(spark, harness, tmp_path):
    queue, inbox = Store(spark, harness(maxMessageSize="4096").store.uri), tmp_path / "inbox"
    for number in range(3):
        queue.send("T", "a", sharding_key="a", now_ms=START_MS + 1_000 * number)
    Producer(inbox).send("T", os.urandom(8_192))
    (inbox / "bad.jsonl").write_text('{"topic": "T", "body": "1", "priority_class": 1}\n')
    queue.run_cycle(inbox=inbox, now_ms=START_MS + 3_000)
    queue.consume(group="g", topic="T", listener=lambda _: ConsumeStatus.SUCCESS, max_messages=1)
    readings = take_readings(queue.snapshot(), START_MS + 9_000)
    assert (readings.oldest_unread, readings.rejected_messages) == ([("g", "T", START_MS + 1_000)], 1)
    assert count_quarantined(str(inbox)) == 1
    queue.change_settings({"fileReservedTime": 1})
    waits = [
        take_readings(queue.snapshot(), START_MS + later_ms).retention_waits
        for later_ms in (9_000, 7_200_000)
    ]
    assert waits == [[], [("g", "T", START_MS + 3_601_000)]]


def test_port_in_use_is_bad_input(store):
    run = Run("run_cycle", store.uri)
    with run.at_end, socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(BadInput) as error:
        run.at_end.enter_context(serve_metrics(run, taken.getsockname()[1]))
    assert error.value.code == "PORT_UNAVAILABLE"
