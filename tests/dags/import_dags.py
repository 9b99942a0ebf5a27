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

maintain_arguments = {}
for run_type in (DagRunType.SCHEDULED, DagRunType.MANUAL):
    task = copy.copy(dags["maintain"].get_task("maintain"))
    task.render_template_fields(
        {
            "params": {"store": "s"},
            "var": SimpleNamespace(json={}),
            "dag_run": SimpleNamespace(run_type=run_type),
        }
    )
    maintain_arguments[run_type.value] = task.arguments()
print(json.dumps({"version": airflow.__version__, "dags": sorted(dags), "maintain": maintain_arguments}))
