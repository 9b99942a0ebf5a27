"""Over Spark Connect, tables and views are readable and operations fail with a clear error."""

import json
import socket
import subprocess
import sys

import pytest

from commitlake.pipelines.storage.views.read import VIEWS

pytestmark = pytest.mark.slow

SERVER = """
import subprocess, sys, commitlake
client, port, *arguments = sys.argv[1:]
commitlake.spark_session(settings={
    "spark.plugins": "org.apache.spark.sql.connect.SparkConnectPlugin",
    "spark.connect.grpc.binding.address": "127.0.0.1",
    "spark.connect.grpc.binding.port": port,
})
sys.exit(subprocess.call([sys.executable, "-c", client, port, *arguments]))
"""
CLIENT = """
import json, sys, commitlake
from pyspark.sql import SparkSession
port, uri, *names = sys.argv[1:]
store = commitlake.Store(SparkSession.builder.remote(f"sc://127.0.0.1:{port}").getOrCreate(), uri)
found = {name: len(getattr(store, name).collect()) for name in names}
try:
    store.dispatch()
except commitlake.BadInput as error:
    found["dispatch"] = error.code
print(json.dumps(found))
"""


def test_reads_work_and_writes_are_rejected(dispatched_broker):
    store, names = dispatched_broker("a"), ["commitlog", *VIEWS]
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    ran = subprocess.run(
        [sys.executable, "-c", SERVER, CLIENT, str(port), store.uri, *names], capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stderr[-3000:]
    expected = {name: getattr(store, name).count() for name in names}
    assert json.loads(ran.stdout.splitlines()[-1]) == {**expected, "dispatch": "SPARK_CONNECT_UNSUPPORTED"}
