"""The README's commands run a queue under Airflow's real scheduler."""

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
from tests.transcripts import steps_of

LISTENER = """
from commitlake import ConsumeStatus

def listen(message):
    with open("calls", "a") as calls:
        print(message.body.decode(), message.reconsume_times, file=calls)
    return ConsumeStatus.CONSUME_SUCCESS if message.reconsume_times else ConsumeStatus.RECONSUME_LATER
"""
CONSUMERS = '[groups.shipping]\ntopic = "orders"\nlistener = "shipping:listen"\n'
# `maintain` would reject this option.
BY_DAG = {"cycle": {"more": "--check-timeout 77"}}


def environment(home, port):
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("AIRFLOW")},
        "PATH": f"{airflow_python().parent}:{os.environ['PATH']}",
        "AIRFLOW_HOME": str(home),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
        "AIRFLOW__CORE__PARALLELISM": "1",
        "AIRFLOW__API__HOST": "127.0.0.1",
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{port}",
        "AIRFLOW_CONN_SPARK_DEFAULT": json.dumps({"conn_type": "spark", "host": "local[2]"}),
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
    """Return the DAG, the state and the result of each finished run's task."""
    with closing(sqlite3.connect(home / "airflow.db", timeout=60)) as database:
        return database.execute(
            "SELECT run.dag_id, run.state, xcom.value FROM dag_run run "
            "LEFT JOIN (task_instance task JOIN xcom_v2 xcom ON xcom.task_instance_id = task.id) "
            "ON task.dag_id = run.dag_id AND task.run_id = run.run_id AND xcom.key = 'return_value' "
            "WHERE run.state IN ('success', 'failed') ORDER BY run.id"
        ).fetchall()


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.nightly
def test_delayed_message_fails_once_and_is_consumed(spark, tmp_path):
    home, project = tmp_path / "airflow", tmp_path / "project"
    store = Store.create(spark, project / "store", settings={"messageDelayLevel": "1s 1s 1s 1s"})
    (block,) = (commands for commands, _ in steps_of("README.md") if commands.startswith("airflow "))
    store.send("orders", "late", delay="1s")
    copy_dags(home / "dags")
    (home / "dags" / ".airflowignore").write_text("*.py\n!cycle.py\n!maintain.py\n")
    (project / "shipping.py").write_text(LISTENER.replace('"calls"', repr(str(home / "calls"))))
    (project / "consumers.toml").write_text(CONSUMERS)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    with (home / "log").open("w") as log, ExitStack() as stack:
        options = {"env": environment(home, port), "cwd": home, "stdout": log, "stderr": log}
        services = []

        def start(*words):
            services.append(subprocess.Popen(["airflow", *words], start_new_session=True, **options))
            stack.callback(stop, services[-1])

        def run(*words, **others):
            done = subprocess.run(words, **options | others)
            assert done.returncode == 0, (home / "log").read_text()
            return done.stdout

        def task_logs(dag_id):
            return "\n".join(path.read_text() for path in (home / "logs").glob(f"dag_id={dag_id}/*/*/*.log"))

        def wait_until(is_done):
            while not is_done():
                assert all(service.poll() is None for service in services), (home / "log").read_text()
                time.sleep(0.5)

        def is_consumed():
            runs = finished_runs(home)
            assert all(state == "success" for _, state, _ in runs), task_logs("*")
            is_maintained = any(dag_id == "maintain" for dag_id, _, _ in runs)
            return is_maintained and any('"consumed": 1' in result for _, _, result in runs)

        for command in ("db migrate", "pools import dags/pools.json", "dags reserialize"):
            run("airflow", *command.split())
        run("bash", "-ec", block, cwd=project)
        # The queue does not need this DAG, but it must neither collide with `cycle` nor get its params.
        run("airflow", "dags", "unpause", "maintain")
        printed = run("airflow", "variables", "get", "commitlake", stdout=subprocess.PIPE)
        variable = json.loads(printed.splitlines()[-1]) | {"profile": "spark-conf/ticks.conf", "dags": BY_DAG}
        run("airflow", "variables", "set", "commitlake", json.dumps(variable))
        start("api-server", "--apps", "execution", "--port", str(port))
        wait_until(lambda: is_listening(port))
        start("scheduler", "--skip-serve-logs")
        wait_until(is_consumed)

    assert BY_DAG["cycle"]["more"] in task_logs("cycle")
    assert (home / "calls").read_text().splitlines() == ["late 0", "late 1"]
    assert store.dead_letters.count() == 0
    assert {row.lag for row in store.consumer_progress.collect()} == {0}
