"""A real HDFS on loopback."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pyspark

from tests.prerequisites import installed

PATIENCE_SECONDS = 120


@contextmanager
def mini_hdfs(folder: Path) -> Iterator[str]:
    """Start a name node with one data node in a child process, and yield its address."""
    details = folder / "details.json"
    spark_jars = Path(pyspark.__file__).parent / "jars"
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            ["java", "-Xmx512m", "-cp", f"{installed('hdfs')}/*:{spark_jars}/*",
             "org.apache.hadoop.mapreduce.MiniHadoopClusterManager",
             "-nomr", "-format", "-nnport", "0", "-datanodes", "1", "-writeDetails", str(details)],
            cwd=folder, stdout=log, stderr=log,
        )  # fmt: skip
    try:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not details.exists() or not details.read_text():
            assert process.poll() is None, (folder / "log").read_text()
            assert time.monotonic() < deadline, "HDFS did not start"
            time.sleep(0.1)
        yield f"hdfs://127.0.0.1:{json.loads(details.read_text())['namenode_port']}"
    finally:
        process.kill()
        process.wait()
