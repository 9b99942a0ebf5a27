"""The events of the DAG `cycle` in a real Airflow."""

import json

import pytest

from commitlake import Store
from commitlake.pipelines.engine.runtime.dag_files import copy_dags
from tests.dags.test_airflow import Airflow, airflow

__all__ = ["airflow"]


@pytest.mark.slow
@pytest.mark.nightly
def test_cycle_announces_the_topics_that_have_grown(airflow, store, tmp_path):
    folder = tmp_path / "dags"
    copy_dags(folder)
    installed = Airflow({**airflow.env, "AIRFLOW__CORE__DAGS_FOLDER": str(folder)})
    queue = Store(store.spark, store.uri)
    queue.send("orders", "now")
    queue.send("reminders", "later", delay="1h")
    given = {"store": store.uri, "profile": "spark-conf/test.conf", "more": "--no-maintain"}
    (cycle,), output = installed.ask("run", str(folder), json.dumps([["cycle", given]]))

    assert cycle["tasks"] == {"run_cycle": "success", "grown_topics": "success"}, output
    of_topics = [event for event in cycle["told"] if event[0].startswith("commitlake-topic-")]
    assert of_topics == [["commitlake-topic-orders", {"store": store.uri, "topic": "orders"}]]

    queue.send("invoices", "dispatched by another job")
    queue.dispatch()
    runs = [["cycle", given | {"more": "--no-such-option"}], ["cycle", given]]
    (failed, later), output = installed.ask("run", str(folder), json.dumps(runs))
    assert (failed["state"], failed["told"]) == ("failed", []), output
    assert [name for name, _ in later["told"] if "-topic-" in name] == ["commitlake-topic-invoices"], output
