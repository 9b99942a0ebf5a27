"""The DAGs in a real Airflow with a real spark-submit: structure, runs and failures."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.engine.runtime.dag_files import copy_dags
from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.conftest import JobRun, write_jsonl
from tests.paths import PROJECT
from tests.prerequisites import airflow_python

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Airflow:
    """An Airflow with a database of its own."""

    env: dict[str, str]

    def ask(self, *words: str) -> tuple[Any, str]:
        """Return the answer of in_airflow.py, and the output of Airflow and its tasks."""
        receiving, sending = os.pipe()
        script = PROJECT / "tests" / "dags" / "in_airflow.py"
        command = ["bash", "-c", f'exec "$@" 3>&{sending}', "airflow", airflow_python(), script, *words]
        with subprocess.Popen(
            command,
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            pass_fds=[sending],
        ) as process:
            os.close(sending)
            said = process.communicate(timeout=900)[0]
        with os.fdopen(receiving) as answer:
            written = answer.read()
        assert process.returncode == 0, said
        return json.loads(written), said


# The user's own, which the jobs of DAGs import.
MODULE = """
from commitlake.pipelines.messaging.consume import ConsumeStatus
from commitlake.pipelines.messaging.transaction import TransactionState

def check(message):
    return TransactionState.ROLLBACK

def listen(message):
    return ConsumeStatus.RECONSUME_LATER if message.body == b"fails" else ConsumeStatus.CONSUME_SUCCESS
"""


@pytest.fixture(scope="module")
def airflow(tmp_path_factory: pytest.TempPathFactory) -> Airflow:
    home = tmp_path_factory.mktemp("airflow")
    modules = home / "modules"
    modules.mkdir()
    (modules / "code_of_a_dag.py").write_text(MODULE)
    env = {
        **{
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("AIRFLOW", "COMMITLAKE"))
        },
        "PYTHONPATH": os.pathsep.join([str(modules), os.environ.get("PYTHONPATH", "")]),
        "AIRFLOW_HOME": str(home),
        "AIRFLOW__CORE__DAGS_FOLDER": str(PROJECT / "dags"),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
        "AIRFLOW_CONN_SPARK_DEFAULT": '{"conn_type": "spark", "host": "local[2]"}',
    }
    for words in (["db", "migrate"], ["pools", "import", PROJECT / "dags" / "pools.json"]):
        made = subprocess.run(
            [airflow_python(), "-m", "airflow", *words], env=env, capture_output=True, text=True, timeout=300
        )
        assert made.returncode == 0, made.stdout + made.stderr
    return Airflow(env)


@pytest.fixture(scope="module")
def found(airflow: Airflow, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Return the DAGs that Airflow loads from dags/, with the example enabled."""
    folder = tmp_path_factory.mktemp("with-example") / "dags"
    shutil.copytree(PROJECT / "dags", folder, ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "my_group.py.example").rename(folder / "my_group.py")
    return airflow.ask("look", str(folder))[0]


def test_all_dags_load_without_spark(found: dict[str, Any]) -> None:
    assert found["errors"] == {}
    assert not found["spark_is_loaded"]
    schedules = {dag_id: (dag["schedule"], dag["assets"]) for dag_id, dag in found["dags"].items()}
    assert schedules == {
        "ingest": ("NullTimetable", []),
        "dispatch": ("AssetOrTimeSchedule", ["commitlake-log"]),
        "deliver": ("* * * * *", []),
        "transactions": ("*/5 * * * *", []),
        "consume": ("NullTimetable", []),
        "replicate": ("* * * * *", []),
        "cycle": ("* * * * *", []),
        "tick": ("*/10 * * * *", []),
        "maintain": ("0 * * * *", []),
        "materialize": ("*/5 * * * *", []),
        "mirror": ("* * * * *", []),
        "archive": ("* * * * *", []),
        "sync": ("* * * * *", []),
        "publish": ("* * * * *", []),
        "quality": ("0 5 * * *", []),
        "my_group": ("AssetOrTimeSchedule", ["commitlake-queues"]),
    }


def test_every_dag_has_params_and_a_runbook(
    found: dict[str, Any],
) -> None:
    for dag_id, dag in found["dags"].items():
        assert {"store", "profile", "connection", "more"} <= set(dag["params"]), dag_id
        assert (dag["max_active_runs"], dag["catchup"]) == (2 if dag_id == "tick" else 1, False), dag_id
        assert all(task["timeout"] for task in dag["tasks"].values()), dag_id
        doc = " ".join(dag["doc"].split()).lower()
        assert all(words in doc for words in ("late", "failed", "safe to retry")), dag_id
        jobs = [task for task in dag["tasks"].values() if task["type"] == "Job"]
        assert jobs, dag_id
        assert {task["pool"] for task in jobs} == {"commitlake"}, dag_id


def test_dags_are_linked_by_assets(found: dict[str, Any]) -> None:
    told = {
        (dag_id, task_id): task["outlets"]
        for dag_id, dag in found["dags"].items()
        for task_id, task in dag["tasks"].items()
        if task["outlets"]
    }
    grew = ["commitlake-log-grew"]
    assert told == {
        ("ingest", "put_messages"): grew,
        ("ingest", "import_store"): grew,
        ("dispatch", "dispatch"): ["commitlake-queues-grew"],
        ("deliver", "deliver"): grew,
        ("transactions", "end_transactions"): grew,
        ("transactions", "check_transactions"): grew,
        ("consume", "consume"): grew,
        ("cycle", "run_cycle"): ["commitlake-queues-grew"],
        ("cycle", "grown_topics"): ["commitlake-topic-grew"],
        ("tick", "run_cycle"): ["commitlake-queues-grew"],
        ("maintain", "maintain"): grew,
        ("mirror", "import_store"): ["commitlake-queues-grew"],
        ("sync", "sync"): ["commitlake-queues-grew"],
        ("sync", "changed_tables"): ["commitlake-table-changed"],
        ("archive", "archive"): grew,
        ("archive", "dispatch_partial_run"): grew,
        ("my_group", "consume"): grew,
    }
    quality = found["dags"]["quality"]["tasks"]
    assert quality["report"] == {
        "type": "Job", "pool": "commitlake", "retries": 2, "trigger_rule": "all_done", "outlets": [], "after": ["validate"],
        "timeout": 12 * 3600,
    }  # fmt: skip
    assert quality["all_promises_hold"]["after"] == ["report", "validate"]


def test_failure_shows_the_job_error(airflow: Airflow) -> None:
    """The example in the operator's own docstring."""
    told = subprocess.run(
        [airflow_python(), "-m", "doctest", PROJECT / "dags" / "commitlake_jobs.py"],
        env=airflow.env,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert told.returncode == 0, told.stdout + told.stderr


@pytest.mark.nightly
def test_jobs_that_the_demo_does_not_run(
    airflow: Airflow, new_store: Callable[..., StoreTables], commitlake: Callable[..., JobRun], tmp_path: Path
) -> None:
    """The demo's test runs `ingest`, `deliver` and `quality`, and the `dispatch` runs that they trigger."""
    store = new_store()
    half = {"topic": "T", "body": "half", "transaction": True, "producer_group": "p"}
    halves = write_jsonl(
        tmp_path / "halves.jsonl", [half | {"born_timestamp": 1_000 * int(time.time()) - 60_000}] * 2
    )
    commitlake("put_messages", "--store", store.uri, "--input", halves, "--quiet")
    ends = write_jsonl(
        tmp_path / "ends.jsonl", [{"producer_group": "p", "physical_offset": 0, "state": "COMMIT"}]
    )
    rows = [{"topic": "T", "body": "now"}, {"topic": "T", "body": "fails"}]
    commitlake("put_messages", "--store", store.uri, "--input", write_jsonl(tmp_path / "in.jsonl", rows))
    given = {"store": store.uri, "profile": "spark-conf/test.conf"}
    asked = [
        ["dispatch", given],
        ["transactions", given],
        ["transactions", given | {"ends": str(ends), "checker": "*=code_of_a_dag:check"}],
        ["consume", given | {"group": "g", "topic": "T", "listener": "code_of_a_dag:listen"}],
        # First without params: in one process Airflow keeps those of a DAG's run before.
        ["maintain", {}],
        ["maintain", given],
    ]
    runs, said = airflow.ask("run", str(PROJECT / "dags"), json.dumps(asked))
    dispatch, idle, transactions, consume, without_store, maintain = runs

    where = {"store": store.uri, "profile": "spark-conf/test.conf", "connection": "spark_default"}
    assert dispatch["results"]["dispatch"]["queue_entries"] == 4
    assert dispatch["told"] == [["commitlake-queues", where]]

    assert set(idle["tasks"].values()) == {"skipped"}, "neither ends nor anyone to ask"
    ended, checked = (transactions["results"][job] for job in ("end_transactions", "check_transactions"))
    assert (ended["committed"], checked["checked"], checked["rolled_back"]) == (1, 1, 1)
    assert transactions["told"] == [["commitlake-log", where]] * 2
    read = consume["results"]["consume"]
    assert (read["consumed"], read["sent_back"]) == (1, 1)
    assert consume["told"] == [["commitlake-log", where]]
    assert maintain["results"]["maintain"]["files_compacted"] > 0
    assert maintain["told"] == [["commitlake-log", where]], (
        "no scheduled dispatch covers a store of the params"
    )
    assert (without_store["state"], without_store["told"]) == ("failed", [])
    assert "no store; set the param `store`" in said


def test_bad_input_fails_the_task_without_retries(
    airflow: Airflow, new_store: Callable[..., StoreTables], tmp_path: Path
) -> None:
    store = new_store()
    put = write_jsonl(tmp_path / "bad.jsonl", [{"topic": "T", "body": "good"}, {"topic": "T"}])
    given = {"store": store.uri, "profile": "spark-conf/test.conf", "input": str(put)}
    (ingest,), said = airflow.ask("run", str(PROJECT / "dags"), json.dumps([["ingest", given]]))

    assert ingest["state"] == "failed"
    assert ingest["tasks"]["put_messages"] == "failed", "not up for a retry, which would fail the same way"
    assert ingest["results"]["put_messages"]["status"] == "failed"
    sentence = "1 of 2 rows"
    assert f"error: {sentence}" in said, "as the job said it"
    assert f"AirflowFailException: {sentence}" in said, "as the task's failure"


def test_installed_ingest_dag_puts_only_new_files(
    airflow: Airflow, store: StoreTables, commitlake: Callable[..., JobRun], tmp_path: Path
) -> None:
    folder, landing = tmp_path / "dags", tmp_path / "landing"
    copy_dags(folder)
    landing.mkdir()
    (landing / "b.csv").write_text("topic,body\nT,old\n")
    assert commitlake("put_messages", "--store", store.uri, "--input", landing).exit_status == 0
    (landing / "a.csv").write_text("topic,body\nT,new\n")
    params = {"store": store.uri, "profile": "spark-conf/ticks.conf", "input": str(landing)}
    installed = Airflow({**airflow.env, "AIRFLOW__CORE__DAGS_FOLDER": str(folder)})

    (run,), log = installed.ask("run", str(folder), json.dumps([["ingest", params]]))

    assert run["state"] == "success", log
    assert [bytes(row.body) for row in store.commitlog.orderBy("physical_offset").collect()] == [
        b"old",
        b"new",
    ]
    assert run["tasks"] == {"source": "success", "put_messages": "success", "import_store": "skipped"}
    result = run["results"]["put_messages"]
    assert (result["job"], result["status"], result["store"], result["appended"]) == (
        "put_messages",
        "ok",
        store.uri,
        1,
    )
    where = {"store": store.uri, "profile": "spark-conf/ticks.conf", "connection": "spark_default"}
    assert run["told"] == [["commitlake-log", where]]


@pytest.mark.nightly
def test_archive_and_publish_sign_with_a_connection(airflow, store):
    connection = {"conn_type": "generic", "login": "dag-access-key", "password": "dag-secret-key"}
    with_keys = Airflow(airflow.env | {"AIRFLOW_CONN_MQ": json.dumps(connection)})
    with fake_cluster() as cluster:
        cluster.create("T", brokers="a")
        cluster.a.add("T", 0, "message")
        given = {"store": store.uri, "profile": "spark-conf/test.conf", "namesrv": cluster.address}
        given["rocketmq_connection"] = "mq"
        asked = [["archive", given | {"archive_topics": "*"}], ["publish", given | {"replay_where": "true"}]]
        (archive, publish), output = with_keys.ask("run", str(PROJECT / "dags"), json.dumps(asked))
    assert archive["results"]["archive"]["archived"] == publish["results"]["publish"]["published"] == 1, (
        output
    )
    assert [asset for asset, _ in archive["told"]] == ["commitlake-log"]
    assert {fields["AccessKey"] for _, fields in cluster.a.requests} == {"dag-access-key"}
    assert "dag-secret-key" not in output
