"""Run Producers.java with RocketMQ's real client."""

import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.brokers.gateway.serving import KEYS, environment_with
from tests.brokers.remoting.real_cluster import RealCluster, jars

QUICK = ("-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def loopback_options(directory, port):
    """Return Java's options that keep a client from asking any other host for a name or a name server."""
    (hosts := directory / "hosts").write_text(f"127.0.0.1 localhost {os.uname().nodename}\n")
    properties = {
        "user.home": directory,
        "jdk.net.hosts.file": hosts,
        "java.net.preferIPv4Stack": "true",
        "rocketmq.namesrv.addr": f"127.0.0.1:{port}",
        "rocketmq.namesrv.domain": "127.0.0.1",
        "com.rocketmq.remoting.client.connect.timeout": 60_000,
        "file.encoding": "UTF-8",
    }
    return [f"-D{name}={value}" for name, value in properties.items()]


def java_producers(version, directory, port, keys=KEYS, java_options=QUICK):
    """Return a context manager for an object whose `do` sends the commands of Producers.java. `version` is 4 or 5."""
    directory.mkdir(exist_ok=True)
    command = [
        "java", *java_options, *loopback_options(directory, port), "-cp", f"{jars(version)}/*",
        Path(__file__).with_name("Producers.java"), str(port),
    ]  # fmt: skip
    return driven(command, environment_with(keys), directory, port)


@contextmanager
def driven(command, environment, directory, port):
    log = directory / "stderr.log"
    with (
        log.open("w") as stderr,
        subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            env=environment,
            encoding="utf-8",
            cwd=directory,
        ) as process,
    ):
        try:
            yield RealCluster(process, {"namesrv": port}, None, log)
        finally:
            process.kill()
