"""Run by an Airflow environment's Python: execute a task on a Kubernetes connection, and print its result as JSON.

Arguments: the DAG folder. The spark-submit on PATH is a stand-in.
"""

import json
import os
import sys

from airflow.providers.apache.spark.hooks import spark_submit

sys.path.insert(0, sys.argv[1])
from commitlake_jobs import Job

# The provider insists on the Kubernetes client, but does not use it in client mode.
spark_submit.kube_client = object()
task = Job(
    job="dispatch",
    store="store",
    profile="spark-conf/local.conf",
    connection="kubernetes",
    more="",
    env_vars={"GREETING": "hello"},
)
task.profiles = "[]"
print(json.dumps({"result": task.execute({}), "left_in_worker": os.environ.get("GREETING")}))
