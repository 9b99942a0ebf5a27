"""Trino on loopback, with the catalog `delta`, and a client of its HTTP protocol."""

import json
import subprocess
from contextlib import contextmanager
from functools import partial
from urllib.request import ProxyHandler, Request, build_opener

from tests.brokers.remoting.real_cluster import free_ports
from tests.databases.servers import wait_until
from tests.install.toolchains import find_java_home
from tests.prerequisites import SETUP
from tests.s3.server import ACCESS_KEY, REGION, SECRET_KEY


def query(port, sql):
    """Return the rows of a statement. Raises AssertionError with Trino's message if it fails."""
    headers = {
        "X-Trino-User": "test",
        "X-Trino-Catalog": "delta",
        "X-Trino-Schema": "lake",
        "X-Trino-Time-Zone": "UTC",
    }
    request, rows = Request(f"http://127.0.0.1:{port}/v1/statement", sql.encode(), headers), []
    while request:
        with build_opener(ProxyHandler({})).open(request) as response:
            page = json.load(response)
        assert "error" not in page, page["error"]["message"]
        rows += page.get("data", [])
        request = "nextUri" in page and Request(page["nextUri"], headers=headers)
    return rows


@contextmanager
def trino(directory, metastore_port, s3):
    """Yield a function that runs a statement. Without a metastore, Trino keeps its catalog in a new bucket."""
    home, port = SETUP / "trino", free_ports(["trino"])["trino"]
    server = {
        "coordinator": "true", "node.environment": "test", "plugin.dir": home / "plugin",
        **dict.fromkeys(("node.bind-ip", "node.internal-address", "node.external-address"), "127.0.0.1"),
        "http-server.http.port": port, "http-server.log.enabled": "false", "discovery.uri": f"http://127.0.0.1:{port}",
    }  # fmt: skip
    if metastore_port is None:
        metastore = {
            "hive.metastore": "file",
            "hive.metastore.catalog.dir": f"s3://{s3.new_bucket()}/catalog",
        }
    else:
        metastore = {"hive.metastore.uri": f"thrift://127.0.0.1:{metastore_port}"}
    catalog = {
        "connector.name": "delta_lake",
        **metastore,
        "fs.hadoop.enabled": "false",
        "fs.native-s3.enabled": "true",
        "s3.endpoint": f"http://127.0.0.1:{s3.minio_port}",
        "s3.path-style-access": "true",
        "s3.region": REGION,
        "s3.aws-access-key": ACCESS_KEY,
        "s3.aws-secret-key": SECRET_KEY,
        "delta.vacuum.min-retention": "0s",
        "delta.register-table-procedure.enabled": "true",
    }
    (directory / "etc/catalog").mkdir(parents=True)
    for name, settings in (("config", server), ("catalog/delta", catalog)):
        (directory / f"etc/{name}.properties").write_text(
            "".join(f"{key}={value}\n" for key, value in settings.items())
        )
    command = [
        find_java_home("25") / "bin/java", "-Xmx2g", "-XX:TieredStopAtLevel=1", "-Djdk.attach.allowAttachSelf=true",
        "--enable-native-access=ALL-UNNAMED", "-Dconfig=etc/config.properties", "-cp", f"{home}/lib/*",
        "io.trino.server.TrinoServer",
    ]  # fmt: skip
    log = directory / "trino.log"
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output)

    def answers():
        assert process.poll() is None, log.read_text()[-3000:]
        try:
            return "SERVER STARTED" in log.read_text() and query(
                port, "SELECT count(*) FROM system.runtime.nodes"
            )
        except AssertionError, OSError:
            return False

    try:
        assert wait_until(answers, 240), log.read_text()[-3000:]
        yield partial(query, port)
    finally:
        process.kill()
        process.wait()
