"""Start real RocketMQ servers and the official Java client in one JVM, on loopback only."""

import json
import os
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.prerequisites import installed

HERE = Path(__file__).parent
ADMIN = {"ROCKETMQ_ACCESS_KEY": "administrator", "ROCKETMQ_SECRET_KEY": "admin-secret"}
SUBSCRIBER = {"ROCKETMQ_ACCESS_KEY": "subscriber", "ROCKETMQ_SECRET_KEY": "subscriber-secret"}
OPENED = ("java.nio", "java.lang", "sun.nio.ch", "jdk.internal.ref", "jdk.internal.misc")


def jars(version):
    return installed(f"cluster{version}")


def free_ports(names):
    with ExitStack() as sockets:
        return {
            name: sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for name in names
        }


def make_certificate(directory):
    """Write a self-signed certificate for the name rocketmq.test and for 127.0.0.1. Return its path and the key's."""
    certificate, key = directory / "server.pem", directory / "server.key"
    subprocess.run(
        [
            *[
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "rsa:2048",
                "-nodes",
                "-days",
                "2",
                "-subj",
                "/CN=rocketmq.test",
            ],
            *(
                "-addext",
                "subjectAltName=DNS:rocketmq.test,IP:127.0.0.1",
                "-out",
                certificate,
                "-keyout",
                key,
            ),
        ],
        check=True,
        capture_output=True,
    )
    return certificate, key


class RealCluster:
    """Sends the commands of Servers.java and Client.java."""

    def __init__(self, process, ports, certificate, log):
        self.process, self.ports, self.certificate, self._log = process, ports, certificate, log
        self.namesrv = self.address("namesrv")

    def address(self, name):
        return f"127.0.0.1:{self.ports[name]}"

    def reply(self):
        for line in self.process.stdout:
            if line.startswith("REPLY "):
                return json.loads(line.removeprefix("REPLY "))
            if line.startswith("FAILED "):
                break
        raise AssertionError(self._log.read_text()[-4_000:])

    def do(self, command, **arguments):
        print(json.dumps({"do": command, **arguments}), file=self.process.stdin, flush=True)
        return self.reply()

    def send(self, topic, bodies):
        """Send the bodies to the topic's queues in turn."""
        self.do("send", topic=topic, messages=[{"body": body, "queue": n} for n, body in enumerate(bodies)])

    def read(self, topic, at_least=0):
        """Return a topic's messages by broker, queue and offset, waiting for delayed ones."""
        deadline = time.monotonic() + 60
        while len(messages := self.do("read", topic=topic)) < at_least and time.monotonic() < deadline:
            time.sleep(0.2)
        for message in messages:
            for added_by_client in ("MIN_OFFSET", "MAX_OFFSET"):
                del message["properties"][added_by_client]
        return messages

    def listening_hosts(self):
        listed = subprocess.run(["ss", "-Hltnp"], check=True, capture_output=True, text=True).stdout
        own = [line.split()[3] for line in listed.splitlines() if f"pid={self.process.pid}," in line]
        return {address.rpartition(":")[0] for address in own}


@contextmanager
def real_cluster(
    version,
    directory,
    brokers,
    java_options=("-Xmx1g", "-XX:TieredStopAtLevel=1"),
    settings=None,
    more_code=(),
):
    """`version` is 4, 48 or 5. `settings` has entries of broker.conf, by broker. `more_code` has Java sources and jars."""
    ports = free_ports(["namesrv", "proxy", "grpc", *brokers])
    certificate, key = make_certificate(directory)
    hosts = directory / "hosts"  # replaces DNS
    hosts.write_text(f"127.0.0.1 localhost {os.uname().nodename}\n")
    sources = [
        HERE / "Servers.java",
        HERE / "Client.java",
        HERE / f"cluster{str(version)[0]}" / "Cluster.java",
        *(each for each in more_code if each.suffix == ".java"),
    ]
    class_path = ":".join([f"{jars(version)}/*", *(str(each) for each in more_code if each.suffix == ".jar")])
    javac = ["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", class_path, "-d", directory]
    subprocess.run([*javac, *sources], check=True)
    properties = {
        "user.home": directory,
        "rocketmq.home.dir": directory,
        "jdk.net.hosts.file": hosts,
        "java.net.preferIPv4Stack": "true",
        "rocketmq.namesrv.addr": f"127.0.0.1:{ports['namesrv']}",
        "rocketmq.namesrv.domain": "127.0.0.1",
        "tls.test.mode.enable": "false",
        "tls.server.certPath": certificate,
        "tls.server.keyPath": key,
    }
    command = [
        "java",
        *java_options,
        *(f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENED),
        *(f"-D{name}={value}" for name, value in properties.items()),
        *("-cp", f"{directory}:{class_path}", "Cluster"),
        json.dumps(
            {"directory": str(directory), "ports": ports, "brokers": brokers, "settings": settings or {}}
        ),
    ]
    log = directory / "stderr.log"
    with (
        log.open("w") as stderr,
        subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            encoding="utf-8",
            cwd=directory,
        ) as process,
    ):
        try:
            cluster = RealCluster(process, ports, certificate, log)
            cluster.reply()
            yield cluster
        finally:
            process.kill()
