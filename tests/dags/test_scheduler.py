"""The recommended schedule runs a queue under Airflow's real scheduler."""

import json
import os
import socket
import sqlite3
import subprocess
import time
from contextlib import ExitStack, closing, suppress

import psutil
import pytest

from commitlake import Store
from commitlake.pipelines.engine.runtime.dag_files import copy_dags
from tests.prerequisites import airflow_python

LISTENER = """
from commitlake import ConsumeStatus

def listen(message):
    with open("calls", "a") as calls:
        print(message.body.decode(), message.reconsume_times, file=calls)
    return ConsumeStatus.CONSUME_SUCCESS if message.reconsume_times else ConsumeStatus.RECONSUME_LATER
"""
CONSUMERS = '[groups.shipping]\ntopic = "orders"\nlistener = "shipping:listen"\n'


def environment(home, store_uri, port):
    variable = {"store": store_uri, "profile": "spark-conf/ticks.conf", "consumers": "consumers.toml"}
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("AIRFLOW")},
        "PATH": f"{airflow_python().parent}:{os.environ['PATH']}",
        "AIRFLOW_HOME": str(home),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
        "AIRFLOW__CORE__DAGS_ARE_PAUSED_AT_CREATION": "False",
        "AIRFLOW__CORE__PARALLELISM": "1",
        "AIRFLOW__API__HOST": "127.0.0.1",
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{port}",
        "AIRFLOW_CONN_SPARK_DEFAULT": json.dumps({"conn_type": "spark", "host": "local[2]"}),
        "AIRFLOW_VAR_COMMITLAKE": json.dumps(variable),
    }


def stop(service):
    """Kill a service with its tasks, which have their own process groups. After SIGTERM, it would wait for them."""
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(service.pid)
        for each in (process, *process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                each.kill()
    service.wait()


def finished_runs(home):
    """Return the state and the result of each finished run's task."""
    with closing(sqlite3.connect(home / "airflow.db", timeout=60)) as database:
        return database.execute(
            "SELECT run.state, xcom.value FROM dag_run run "
            "LEFT JOIN xcom ON xcom.dag_run_id = run.id AND xcom.key = 'return_value' "
            "WHERE run.state IN ('success', 'failed') ORDER BY run.id"
        ).fetchall()


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.nightly
def test_delayed_message_fails_once_and_is_consumed(new_store, tmp_path):
    tables = new_store(messageDelayLevel="1s 1s 1s 1s")
    store, home = Store(tables.spark, tables.uri), tmp_path / "airflow"
    store.send("orders", "late", delay="1s")
    copy_dags(home / "dags")
    (home / "dags" / ".airflowignore").write_text("*.py\n!cycle.py\n")
    (home / "shipping.py").write_text(LISTENER.replace('"calls"', repr(str(home / "calls"))))
    (home / "consumers.toml").write_text(CONSUMERS)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    with (home / "log").open("w") as log, ExitStack() as stack:
        options = {"env": environment(home, store.uri, port), "cwd": home, "stdout": log, "stderr": log}
        services = []

        def start(*words):
            services.append(subprocess.Popen(["airflow", *words], start_new_session=True, **options))
            stack.callback(stop, services[-1])

        def wait_until(is_done):
            while not is_done():
                assert all(service.poll() is None for service in services), (home / "log").read_text()
                time.sleep(0.5)

        def is_consumed():
            runs = finished_runs(home)
            logs = (path.read_text() for path in (home / "logs").glob("dag_id=cycle/*/*/*.log"))
            assert all(state == "success" for state, _ in runs), "\n".join(logs)
            return any('"consumed": 1' in result for _, result in runs)

        for command in ("db migrate", "pools import dags/pools.json", "dags reserialize"):
            assert subprocess.run(["airflow", *command.split()], **options).returncode == 0, (
                home / "log"
            ).read_text()
        start("api-server", "--apps", "execution", "--port", str(port))
        wait_until(lambda: is_listening(port))
        start("scheduler", "--skip-serve-logs")
        wait_until(is_consumed)

    assert (home / "calls").read_text().splitlines() == ["late 0", "late 1"]
    assert store.dead_letters.count() == 0
    assert {row.lag for row in store.consumer_progress.collect()} == {0}
