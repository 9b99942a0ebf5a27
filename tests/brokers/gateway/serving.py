"""Start a gateway on loopback, in a thread or as a command, and talk to it frame by frame."""

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

from commitlake.pipelines.brokers.gateway import protocol
from commitlake.pipelines.brokers.gateway.limits import GatewayLimits
from commitlake.pipelines.brokers.gateway.operation import GatewayOptions, open_gateway
from commitlake.pipelines.brokers.remoting.access import (
    ACCESS_KEY,
    SECRET_KEY,
    SECURITY_TOKEN,
    Keys,
    host_and_port,
)
from commitlake.pipelines.brokers.remoting.batches import batch_entry
from commitlake.pipelines.brokers.remoting.frames import (
    PREFIX_BYTES,
    decode_frame,
    encode_request,
    frame_lengths,
)
from commitlake.pipelines.messaging.inbox.directory import RULES_FILE, create_inbox, replace_durably
from commitlake.pipelines.messaging.inbox.store_rules import StoreRules
from commitlake.pipelines.storage.rocketmq.limits import join_properties
from commitlake.pipelines.storage.rocketmq.settings import Settings

KEYS = Keys("shop-producer", "a test secret")
BORN_MS = 1_700_000_000_000


def wait_until(condition):
    while not (result := condition()):
        time.sleep(0.005)
    return result


def publish(inbox, topics=None, **settings):
    """Publish rules as a drain does."""
    rules = StoreRules(Settings.of({name: str(value) for name, value in settings.items()}), topics or {})
    replace_durably(inbox / RULES_FILE, rules.encode())


def publish_defaults_if_missing(inbox):
    """A gateway accepts nothing until a drain has used its inbox."""
    if not (inbox / RULES_FILE).exists():
        create_inbox(inbox)
        publish(inbox)


class Served:
    """A gateway that runs in this process."""

    def __init__(self, gateway, warnings, keys):
        self.address, self.readings, self.warnings = gateway.address, gateway.readings, warnings
        self.server, self.clients, self._keys = gateway.server, [], keys

    def connect(self, **options):
        self.clients.append(Client(self.address, **{"keys": self._keys, **options}))
        return self.clients[-1]

    def await_tick(self):
        """Return once the gateway has looked at its clock, rules and disk again."""
        for _ in range(3):
            last = self.server._tick_at
            wait_until(lambda: self.server._tick_at != last)  # noqa: B023


@contextmanager
def serving(inbox, limits=None, *, has_rules=True, **options):
    """Run a gateway on a free port. `limits` has fields of GatewayLimits, and `options` those of GatewayOptions."""
    if has_rules:
        publish_defaults_if_missing(inbox)
    warnings = []
    limits = GatewayLimits(**{"free_bytes": 0, **(limits or {})})
    with open_gateway(GatewayOptions(inbox, port=0, limits=limits, **options), warnings.append) as gateway:
        served, failures = Served(gateway, warnings, options.get("keys")), []

        def run():
            try:
                gateway.server.run()
            except BaseException as failure:
                failures.append(failure)

        (thread := threading.Thread(target=run, daemon=True)).start()
        try:
            yield served
        finally:
            for client in served.clients:
                client.close()
            gateway.server.stop()
            thread.join()
            if failures:
                raise failures[0]


def environment_with(keys):
    environment = {
        name: text
        for name, text in os.environ.items()
        if name not in (ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN)
    }
    return environment | ({ACCESS_KEY: keys.access_key, SECRET_KEY: keys.secret_key} if keys else {})


class GatewayProcess:
    """The command `gateway`, which is ready once this object exists. A restart keeps its port."""

    def __init__(self, inbox, *options, keys=None, command=(sys.executable, "-m", "commitlake")):
        self.inbox, self.keys, self.port = Path(inbox), keys, 0
        self._command = [*command, "gateway", "--inbox", inbox, "--min-free-mib", "0", *options]
        self._log = self.inbox.with_name("gateway.log")
        publish_defaults_if_missing(self.inbox)
        self.start()

    def start(self):
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                list(map(str, [*self._command, "--port", self.port])),
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment_with(self.keys),
                cwd=self.inbox.parent,
                text=True,
            )
        wait_until(lambda: self.logged("gateway ready on ") or self.process.poll() is not None)
        self.address = self.logged("gateway ready on ")
        assert self.address, self.log
        self.port = host_and_port(self.address)[1]

    @property
    def log(self):
        return self._log.read_text()

    def logged(self, start):
        """Return the rest of the first complete line of the log that starts with this text."""
        lines = self.log.split("\n")[:-1]
        return next((line.removeprefix(start) for line in lines if line.startswith(start)), None)

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def stop(self):
        """Send SIGTERM, and return the result line."""
        self.process.send_signal(signal.SIGTERM)
        output, _ = self.process.communicate()
        assert self.process.returncode == 0, self.log
        return json.loads(output)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.returncode is None:
            self.kill()


def send_fields(topic="T", queue=0, properties=None, group="g", **others):
    """Return the fields of a send. `others` has the protocol's short names."""
    fields = {"a": group, "b": topic, "e": queue, "f": 0, "g": BORN_MS, "h": 0, **others}
    fields["i"] = join_properties(properties or {})
    return {name: str(value) for name, value in fields.items()}


def end_fields(transaction, outcome, group="g", **others):
    offset, given_id = (-1, transaction) if isinstance(transaction, str) else (transaction, "")
    fields = {"commitLogOffset": offset, "tranStateTableOffset": offset, "transactionId": given_id}
    fields |= {"commitOrRollback": outcome, "producerGroup": group, **others}
    return {name: str(value) for name, value in fields.items()}


def json_frame(header, body=b""):
    """Encode a frame whose header is given as bytes, or as all of its members."""
    header = header if isinstance(header, bytes) else json.dumps(header).encode()
    return (4 + len(header) + len(body)).to_bytes(4) + len(header).to_bytes(4) + header + body


def batch_of(*messages):
    """Encode pairs of a body and its properties."""
    return b"".join(batch_entry(0, body, join_properties(own).encode()) for body, own in messages)


class Client:
    """One connection. It collects the server's own requests in `checks`."""

    def __init__(self, address, keys=None, tls=None):
        self.socket, self._keys, self.checks = socket.create_connection(host_and_port(address)), keys, []
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self._incoming, self._numbers = self.socket.makefile("rb"), itertools.count(1)

    def encode(self, code, fields=None, body=b"", **options):
        fields = self._keys.signed(fields or {}, body) if self._keys else fields or {}
        return encode_request(code, next(self._numbers), fields, body, **options)

    def write(self, *request, **options):
        self.socket.sendall(self.encode(*request, **options))

    def reply(self):
        """Return the next reply, or None once the connection is closed."""
        try:
            while prefix := self._incoming.read(PREFIX_BYTES):
                frame = decode_frame(prefix, *map(self._incoming.read, frame_lengths(prefix)))
                if frame.is_reply:
                    return frame
                self.checks.append(frame)
        except ConnectionResetError:
            pass
        return None

    def request(self, *request):
        self.write(*request)
        return self.reply()

    def send(self, body=b"x", **fields):
        return self.request(protocol.SEND_V2, send_fields(**fields), body)

    def route(self, topic):
        return self.request(protocol.ROUTE, {"topic": topic})

    def heartbeat(self, *groups, **others):
        body = {"producerDataSet": [{"groupName": group} for group in groups], **others}
        return self.request(protocol.HEARTBEAT, {}, json.dumps(body).encode())

    def begin(self, body=b"x", properties=None, **fields):
        reply = self.send(body, properties={"TRAN_MSG": "true", **(properties or {})}, f=4, **fields)
        return int(reply.fields["queueOffset"])

    def end(self, transaction, outcome, group="g", **others):
        """End a transaction by its number, or by the id under which release 0.9.0 began it."""
        return self.request(protocol.END_TRANSACTION, end_fields(transaction, outcome, group, **others))

    def answer(self, transaction, outcome):
        return self.end(transaction, outcome, fromTransactionCheck="true")

    def recall(self, handle, topic="T"):
        return self.request(protocol.RECALL, {"topic": topic, "recallHandle": handle})

    def checked(self):
        """Return the numbers of the transactions that the server has asked about so far."""
        self.route("T")
        return [int(check.fields["commitLogOffset"]) for check in self.checks]

    def close(self):
        self._incoming.close()
        self.socket.close()
