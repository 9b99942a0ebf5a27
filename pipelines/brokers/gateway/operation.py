"""Open a gateway: validate its options, lock its inbox and bind its port."""

import fcntl
import os
import resource
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from commitlake.pipelines.brokers.gateway.broker import Broker
from commitlake.pipelines.brokers.gateway.connection import address_text
from commitlake.pipelines.brokers.gateway.limits import GatewayLimits
from commitlake.pipelines.brokers.gateway.readings import GatewayReadings
from commitlake.pipelines.brokers.gateway.server import Server
from commitlake.pipelines.brokers.remoting.access import ACCESS_KEY, SECRET_KEY, Keys, host_and_port
from commitlake.pipelines.brokers.remoting.server import LOOPBACK
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.messaging.inbox.directory import (
    GATEWAY_LOCK_FILE,
    create_inbox,
    inbox_path,
    reporting_file_errors,
)

# File descriptors for the inbox, the metrics and Python itself.
_OTHER_DESCRIPTORS = 64


@dataclass(frozen=True)
class GatewayOptions:
    """The options of `commitlake gateway`."""

    inbox: str | Path
    host: str = LOOPBACK
    port: int = 9876
    advertise: str | None = None
    topics: Sequence[str] = ()
    tls_cert: Path | None = None
    tls_key: Path | None = None
    keys: Keys | None = None
    limits: GatewayLimits = field(default_factory=GatewayLimits)


@dataclass(frozen=True)
class Gateway:
    """A gateway whose port is bound. It answers while `server.run` runs."""

    address: str
    server: Server
    readings: GatewayReadings


@contextmanager
def open_gateway(options: GatewayOptions, warn: Callable[[str], None]) -> Iterator[Gateway]:
    """Prepare a gateway, and release its port and its inbox afterwards.

    Raises:
        BadInput: If an option is invalid, the port cannot be bound, or keys are required.
        StoreError: If the inbox cannot be used, or has a gateway already.
    """
    inbox, tls = inbox_path(options.inbox), _tls_context(options)
    if os.path.isdir(inbox / "store_settings" / "_delta_log"):
        raise BadInput(
            f"--inbox is {inbox}, which is a store; expected the separate directory that `run_cycle --inbox` drains.",
            code="INVALID_PATH",
        )
    if options.advertise is not None and host_and_port(options.advertise) is None:
        raise BadInput(f"--advertise is {options.advertise!r}; expected HOST:PORT.", code="INVALID_OPTION")
    family, address = listening_address(options, warn)
    limits = _within_descriptors(options.limits, warn)
    with ExitStack() as cleanup:
        with reporting_file_errors(inbox, "The gateway has not started."):
            create_inbox(inbox)
            _lock(cleanup.enter_context((inbox / GATEWAY_LOCK_FILE).open("ab")).fileno(), inbox)
            broker = Broker(inbox, options.keys, options.topics, options.advertise, limits, warn)
        with _reporting_port_errors(options):
            is_dual = address[0] == "::" and socket.has_dualstack_ipv6()
            listener = socket.create_server(
                address, family=family, backlog=limits.connections, dualstack_ipv6=is_dual
            )
        cleanup.enter_context(listener)
        stopped = threading.Event()
        cleanup.callback(stopped.set)
        threading.Thread(target=broker.space.measure_until, args=(stopped,), daemon=True).start()
        yield Gateway(
            address_text(listener.getsockname()), Server(listener, tls, broker, limits), broker.readings
        )


def listening_address(
    options: GatewayOptions, warn: Callable[[str], None]
) -> tuple[socket.AddressFamily, Any]:
    """Resolve the address to bind. Raises BadInput if other hosts could reach it, and there are no keys."""
    with _reporting_port_errors(options):
        found = socket.getaddrinfo(options.host, options.port, type=socket.SOCK_STREAM)
    # IPv4 first, because `localhost` may have both, and most clients try that.
    family, _, _, _, address = min(found, key=lambda each: each[0] != socket.AF_INET)
    if not ip_address(address[0]).is_loopback:
        if options.keys is None:
            raise BadInput(
                f"--host is {options.host!r}, which other hosts can reach. Set {ACCESS_KEY} and {SECRET_KEY}, and give "
                "the producers the same keys.",
                code="GATEWAY_NEEDS_KEYS",
            )
        if options.tls_cert is None:
            warn(
                "Without --tls-cert, anybody on the network can read the messages, and repeat a signed request."
            )
    return family, address


@contextmanager
def _reporting_port_errors(options: GatewayOptions) -> Iterator[None]:
    try:
        yield
    except (OSError, UnicodeError) as failure:
        raise BadInput(
            f"Cannot listen on {options.host}:{options.port} ({failure}); choose another --host or --port.",
            code="PORT_UNAVAILABLE",
        ) from failure


def _lock(descriptor: int, inbox: Path) -> None:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise StoreError(
            f"Another gateway is serving the inbox {inbox}. Two would have no common order, and could not end each "
            "other's transactions. Stop it first.",
            code="GATEWAY_RUNNING",
        ) from None


def _tls_context(options: GatewayOptions) -> ssl.SSLContext | None:
    if options.tls_cert is None:
        if options.tls_key is not None:
            raise BadInput("--tls-key needs --tls-cert.", code="INVALID_OPTION")
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION
    try:
        # The empty password keeps OpenSSL from prompting for one.
        context.load_cert_chain(options.tls_cert, options.tls_key, password="")
    except OSError as failure:
        raise BadInput(
            f"Cannot use --tls-cert {options.tls_cert} ({failure}); expected a PEM certificate, with its unencrypted key in "
            "the same file or in --tls-key.",
            code="INVALID_OPTION",
        ) from failure
    return context


def _within_descriptors(limits: GatewayLimits, warn: Callable[[str], None]) -> GatewayLimits:
    """Make sure that connections cannot use up the descriptors that writing needs."""
    needed, (soft, hard) = limits.connections + _OTHER_DESCRIPTORS, resource.getrlimit(resource.RLIMIT_NOFILE)
    if not 0 <= soft < needed:
        return limits
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
        return limits
    connections = max(1, soft - _OTHER_DESCRIPTORS)
    warn(f"The gateway accepts only {connections} connections, because `ulimit -n` is {soft}.")
    return replace(limits, connections=connections)
