"""The gateway's peak memory, with all its limits reached together."""

import resource
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.gateway.limits import MAX_BODY_BYTES, GatewayLimits
from commitlake.pipelines.brokers.gateway.protocol import OK, SEND_BATCH, SEND_V2
from tests.brokers.gateway.serving import (
    KEYS,
    Client,
    GatewayProcess,
    batch_of,
    publish,
    send_fields,
    wait_until,
)
from tests.brokers.remoting.real_cluster import make_certificate
from tests.prerequisites import needs_linux

pytestmark = [pytest.mark.slow, needs_linux]

SENDERS = 8
# Python stores a text that has an emoji with four bytes per character.
WIDE = {"note": "😀"}


def test_memory_stays_under_300_mb(inbox, tmp_path):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    publish(inbox, maxMessageSize=MAX_BODY_BYTES, transactionTimeOut=1)
    certificate, key = make_certificate(tmp_path)
    tls, body = ssl.create_default_context(cafile=certificate), bytes(MAX_BODY_BYTES)
    half = (SEND_V2, send_fields(properties=WIDE | {"TRAN_MSG": "true"}, group="deaf"), body)
    single = (SEND_V2, send_fields(properties=WIDE), body)
    batch = (SEND_BATCH, send_fields(), batch_of((bytes(1_000), WIDE)) * 14_000)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * GatewayLimits.connections), hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        gateway = stack.enter_context(
            GatewayProcess(inbox, "--tls-cert", certificate, "--tls-key", key, keys=KEYS)
        )

        def connect():
            return stack.enter_context(closing(Client(gateway.address, KEYS, tls)))

        def is_accepted(request):
            with suppress(OSError):  # on a slow machine, a frame can exceed its time
                reply = connect().request(*request)
                return reply is not None and reply.code == OK

        # An unfinished frame fills each connection's own buffer.
        for _ in range(GatewayLimits.connections - 3 * SENDERS):
            (client := connect()).socket.sendall(client.encode(SEND_V2, {}, bytes(32_000))[:-1])
        # The producers of the half messages never read their checks.
        with ThreadPoolExecutor(SENDERS) as pool:
            for request in (half, single, batch):
                wait_until(lambda: any([*pool.map(is_accepted, [request] * SENDERS)]))  # noqa: B023
        status = Path(f"/proc/{gateway.process.pid}/status").read_text()
    peak_bytes = int(status.partition("VmHWM:")[2].split()[0]) * 1024
    assert peak_bytes < 300e6
