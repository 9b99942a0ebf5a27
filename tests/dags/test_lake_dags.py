"""The DAGs of a lake in a real Airflow: the events of `sync`, and the example that waits for a table."""

import json
import time

import pytest

from commitlake.pipelines.engine.runtime.dag_files import copy_dags
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.dags.test_airflow import Airflow, airflow

__all__ = ["airflow"]


@pytest.mark.slow
@pytest.mark.nightly
def test_failed_sync_announces_its_changes_and_the_report_follows(airflow, store, tmp_path):
    folder, lake = tmp_path / "dags", tmp_path / "lake"
    copy_dags(folder)
    (folder / "nightly_report.py.example").rename(folder / "nightly_report.py")
    installed = Airflow({**airflow.env, "AIRFLOW__CORE__DAGS_FOLDER": str(folder)})
    (lake / "Taken").mkdir(parents=True)
    (lake / "Taken" / "notes.txt").touch()
    change = {
        "database": "shop", "table": "orders", "type": "INSERT", "isDdl": False, "es": time.time_ns() // 10**6,
        "pkNames": ["id"], "mysqlType": {"id": "int", "status": "varchar(9)"}, "data": [{"id": "1", "status": "paid"}],
    }  # fmt: skip
    create = change | {"type": "CREATE", "isDdl": True, "data": None}
    create["sql"] = "CREATE TABLE orders (id int PRIMARY KEY, status varchar(9))"
    given = {"store": store.uri, "profile": "spark-conf/test.conf"}
    with fake_cluster() as cluster:
        for topic, *bodies in (("Binlog", json.dumps(create), json.dumps(change)), ("Taken", "text")):
            cluster.create(topic, brokers="a")
            cluster.a.add(topic, 0, *bodies)
        asked = [["sync", given | {"namesrv": cluster.address, "lake": str(lake)}], ["nightly_report", given]]
        (sync, report), output = installed.ask("run", str(folder), json.dumps(asked))

    assert (sync["state"], sync["tasks"]) == ("failed", {"sync": "failed", "changed_tables": "success"}), (
        output
    )
    assert sync["told"] == [["lake.shop_orders", {"store": store.uri}]]
    assert (report["state"], report["results"]["wait"]["listed"]) == ("success", 1), output
    assert report["results"]["report"]["rows"] == 1
