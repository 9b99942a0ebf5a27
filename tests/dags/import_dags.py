"""Run by an Airflow environment's Python: import and serialize a DAG folder, and print the outcome as JSON."""

import copy
import json
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import airflow
from airflow.sdk.api.datamodels._generated import DagRunType
from airflow.sdk.definitions._internal.contextmanager import DagContext
from airflow.serialization import serialized_objects

folder = Path(sys.argv[1])
sys.path.insert(0, str(folder))
DagContext.current_autoregister_module_name = __name__
for file in sorted(folder.glob("*.py*")):
    runpy.run_path(str(file))
dags = {dag.dag_id: dag for dag, _ in DagContext.autoregistered_dags}
serializer = getattr(serialized_objects, "DagSerialization", None) or serialized_objects.SerializedDAG
for dag in dags.values():
    dag.validate()
    serializer.to_dict(dag)


def arguments(job, run_type=DagRunType.SCHEDULED, variable=None, **params):
    task = copy.copy(dags[job].get_task(job))
    task.render_template_fields(
        {
            "params": {"store": "s", "to": "", "topic": "", "deletion_vectors": "", **params},
            "var": SimpleNamespace(json={"commitlake": variable or {}}),
            "dag_run": SimpleNamespace(run_type=run_type),
        }
    )
    return task.arguments()


maintain = {each.value: arguments("maintain", each) for each in (DagRunType.SCHEDULED, DagRunType.MANUAL)}
rounds = [
    arguments("sync"),
    arguments("sync", variable={"more": "--every 10"}),
    arguments("materialize", more="--debug"),
    arguments("materialize", more="--to t --unregister"),
]
found = {"maintain": maintain, "rounds": [" ".join(each[2:]) for each in rounds]}
print(json.dumps({"version": airflow.__version__, "dags": sorted(dags), **found}))
