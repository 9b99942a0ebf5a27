"""The command `gateway`: its options, its monitoring and its stop."""

import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from urllib.parse import urlparse

import pytest
from prometheus_client.parser import text_string_to_metric_families

from commitlake.pipelines.brokers.gateway import inbox_state, server
from commitlake.pipelines.brokers.gateway.operation import GatewayOptions, listening_address
from commitlake.pipelines.brokers.gateway.protocol import OK, SEND_V2
from commitlake.pipelines.brokers.gateway.readings import STALLED_SECONDS, GatewayReadings
from commitlake.pipelines.brokers.remoting.access import ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN
from commitlake.pipelines.messaging.inbox.directory import BATCH, DONE, KEPT, QUARANTINE
from commitlake.schemas import STORE_SETTINGS
from tests.brokers.gateway.serving import KEYS, Client, GatewayProcess, send_fields, serving, wait_until
from tests.conftest import run_job
from tests.messaging.inbox.drains import waiting_rows


@pytest.fixture
def error_of(monkeypatch, inbox):
    for name in (ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN):
        monkeypatch.delenv(name, raising=False)

    def run(*options):
        default = () if "--inbox" in options else ("--inbox", inbox)
        return run_job(["gateway", *map(str, (*default, *options))]).result["error_code"]

    return run


@pytest.mark.parametrize(
    ("options", "code"),
    [
        (("--host", "0.0.0.0"), "GATEWAY_NEEDS_KEYS"),
        (("--host", "::"), "GATEWAY_NEEDS_KEYS"),
        (("--advertise", "localhost"), "INVALID_OPTION"),
        (("--tls-key", "key.pem"), "INVALID_OPTION"),
        (("--tls-cert", "missing.pem"), "INVALID_OPTION"),
        (("--inbox", "s3://bucket/inbox"), "INVALID_PATH"),
    ],
)
def test_invalid_options_are_refused_before_any_bind(error_of, monkeypatch, options, code):
    monkeypatch.setattr(socket, "create_server", lambda *_, **__: pytest.fail("it has bound a port"))
    assert error_of(*options) == code


def test_store_is_refused_as_an_inbox(error_of, inbox, monkeypatch):
    monkeypatch.setattr(socket, "create_server", lambda *_, **__: pytest.fail("it has bound a port"))
    (inbox / STORE_SETTINGS.name / "_delta_log").mkdir(parents=True)
    assert (error_of(), os.listdir(inbox)) == ("INVALID_PATH", [STORE_SETTINGS.name])


def test_other_host_with_keys_is_allowed_with_a_warning():
    warnings = []
    assert listening_address(GatewayOptions("", "0.0.0.0", keys=KEYS), warnings.append)[1] == (
        "0.0.0.0",
        9876,
    )
    assert "--tls-cert" in warnings[0]


def test_inbox_and_port_serve_one_gateway(served, error_of, tmp_path):
    port = served.address.partition(":")[2]
    assert error_of("--port", 0) == "GATEWAY_RUNNING"
    assert error_of("--inbox", tmp_path / "other", "--port", port) == "PORT_UNAVAILABLE"
    assert error_of("--inbox", tmp_path / "other", "--port", 0, "--metrics-port", port) == "PORT_UNAVAILABLE"


def get(gateway, path):
    with closing(HTTPConnection(urlparse(gateway.logged("serving metrics at ")).netloc)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_metrics_and_health(inbox):
    with GatewayProcess(inbox, "--metrics-port", 0, "--max-inbox-mib", 1) as gateway:
        with closing(Client(gateway.address)) as client:
            assert get(gateway, "/healthz") == (200, "ok\n")
            assert [client.send(queue=9).code, client.send(bytes(786_200)).code] == [13, OK]
            wait_until(lambda: get(gateway, "/healthz")[0] == 503)
            families = text_string_to_metric_families(get(gateway, "/metrics")[1])
        values = {
            each.name.removeprefix("commitlake_gateway_"): each.value
            for one in families
            for each in one.samples
        }
        assert [values[name] for name in ("messages_total", "refusals_total", "connections")] == [1, 1, 1]
        assert values["inbox_bytes"] >= values["inbox_limit_bytes"] == 1024**2
        assert "oldest_send_age_seconds" in values


@pytest.mark.parametrize(("directory", "hours"), [("", 2), (BATCH, 2), (DONE, 0), (KEPT, 0), (QUARANTINE, 0)])
def test_age_is_that_of_the_oldest_waiting_send(client, inbox, directory, hours):
    client.send()
    client.begin()
    for path in inbox.iterdir():
        os.utime(path, (time.time() - 7_201,) * 2)
    (send,) = inbox.glob("*.jsonl")
    (inbox / directory).mkdir(exist_ok=True)
    send.rename(inbox / directory / send.name)
    client.send()
    assert inbox_state.measure(inbox).oldest_send_age_seconds // 3_600 == hours


def test_undrained_inbox_warns_but_stays_healthy(inbox, monkeypatch):
    monkeypatch.setattr(inbox_state, "MEASURE_SECONDS", 0.005)
    with serving(inbox) as served:
        served.connect().send()
        (send,) = inbox.glob("*.jsonl")
        os.utime(send, (time.time() - 7_201,) * 2)
        wait_until(lambda: served.readings.oldest_send_age_seconds > 7_200)
        served.await_tick()
        assert ["has waited for 2 h" in each for each in served.warnings] == [True]
        assert served.readings.inbox_problem is None
        send.unlink()
        wait_until(lambda: served.readings.oldest_send_age_seconds == 0)


def test_new_inbox_is_closed_to_others(tmp_path):
    before = os.umask(0o022)
    try:
        with serving(tmp_path / "new", has_rules=False):
            assert (tmp_path / "new").stat().st_mode & 0o777 == 0o750
    finally:
        os.umask(before)


def test_blocked_loop_is_unhealthy():
    readings = GatewayReadings()
    readings.polled_at -= STALLED_SECONDS + 1
    assert "blocked" in readings.health_problem()


def test_sigterm_acknowledges_exactly_what_was_written(inbox):
    with GatewayProcess(inbox) as gateway, closing(Client(gateway.address)) as client:
        replies = []

        def send():
            with suppress(OSError):
                while True:
                    client.socket.sendall(client.encode(SEND_V2, send_fields(), b"x") * 20)

        threads = [
            threading.Thread(target=each) for each in (send, lambda: replies.extend(iter(client.reply, None)))
        ]
        for thread in threads:
            thread.start()
        wait_until(lambda: replies)
        result = gateway.stop()
        for thread in threads:
            thread.join()
    assert result["messages"] == len(replies) == len(waiting_rows(inbox))


def test_stopping_gateway_accepts_no_connection(served, client, monkeypatch):
    monkeypatch.setattr(server, "STOP_SECONDS", 600)
    client.begin()
    served.server.stop()
    assert (client.reply(), served.server._listener.fileno()) == (None, -1)
    assert served.readings.open_transactions == 1


def test_command_loads_no_spark():
    program = "import sys, commitlake.jobs.gateway; print({'pyspark', 'pyarrow', 'numpy'} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stdout == "set()\n"
