"""The `gateway` command. It must not import Spark."""

import signal
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.printable import printable
from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.brokers.gateway.limits import MIB, GatewayLimits
from commitlake.pipelines.brokers.gateway.operation import GatewayOptions, open_gateway
from commitlake.pipelines.brokers.remoting.access import Keys
from commitlake.pipelines.brokers.remoting.server import LOOPBACK
from commitlake.pipelines.monitoring.metrics.endpoint import http_endpoint
from commitlake.pipelines.monitoring.metrics.gateway_metrics import gateway_metrics


@setup_command
def gateway(
    inbox: Annotated[str, typer.Option(metavar="DIR", help="The inbox that `run_cycle --inbox` drains.")],
    port: Annotated[
        int, typer.Option(min=0, max=65_535, help="The port to listen on. 0 picks a free one.")
    ] = 9876,
    host: Annotated[
        str,
        typer.Option(
            metavar="ADDRESS",
            help="The address to listen on. Any but loopback needs ROCKETMQ_ACCESS_KEY and ROCKETMQ_SECRET_KEY.",
        ),
    ] = LOOPBACK,
    advertise: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="The address at which producers reach the gateway, if it is behind NAT."
        ),
    ] = None,
    topic: Annotated[
        list[str] | None,
        typer.Option(metavar="PATTERN", help="Accept only these topics, such as 'cdc_*,!cdc_audit'."),
    ] = None,
    tls_cert: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Accept only TLS, with this PEM certificate.")
    ] = None,
    tls_key: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The certificate's key, if it is a separate file.")
    ] = None,
    max_inbox_mib: Annotated[
        int, typer.Option(min=1, metavar="MIB", help="Refuse sends once the inbox has this size.")
    ] = GatewayLimits.inbox_bytes // MIB,
    min_free_mib: Annotated[
        int, typer.Option(min=0, metavar="MIB", help="Refuse sends that would leave less free disk space.")
    ] = GatewayLimits.free_bytes // MIB,
    metrics_port: Annotated[
        int | None,
        typer.Option(metavar="PORT", min=0, max=65_535, help="Serve /metrics and /healthz on this port."),
    ] = None,
    metrics_host: Annotated[
        str, typer.Option(metavar="ADDRESS", help="Address to serve metrics on. There is no authentication.")
    ] = LOOPBACK,
) -> dict[str, Any]:
    """Accept the sends of RocketMQ's producers into an inbox, until SIGTERM. Needs no Spark."""
    options = GatewayOptions(
        inbox,
        host=host,
        port=port,
        advertise=advertise,
        topics=[pattern.strip() for listed in topic or () for pattern in listed.split(",")],
        tls_cert=tls_cert,
        tls_key=tls_key,
        keys=Keys.from_environment(),
        limits=GatewayLimits(inbox_bytes=max_inbox_mib * MIB, free_bytes=min_free_mib * MIB),
    )
    with ExitStack() as cleanup:
        opened = cleanup.enter_context(open_gateway(options, lambda text: _log(f"warning: {text}")))
        readings = opened.readings
        if metrics_port is not None:
            collect = partial(gateway_metrics, readings)
            url = cleanup.enter_context(
                http_endpoint(metrics_host, metrics_port, collect, readings.health_problem)
            )
            _log(f"serving metrics at {url}")
        for number in (signal.SIGTERM, signal.SIGINT):
            cleanup.callback(signal.signal, number, signal.signal(number, lambda *_: opened.server.stop()))
        _log(f"gateway ready on {opened.address}")
        opened.server.run()
    return {
        "messages": readings.messages,
        "refused": readings.refusals.total(),
        "open_transactions": readings.open_transactions,
    }


def _log(text: str) -> None:
    """Print one line, although it may quote a client. A full disk under the log must not stop the gateway."""
    with suppress(OSError):
        print(printable(text).replace("\n", "\\n"), file=sys.stderr, flush=True)
