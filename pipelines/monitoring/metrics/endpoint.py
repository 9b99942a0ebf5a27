"""The HTTP server for `/metrics` and `/healthz`. The gateway uses it too, so it must not import Spark."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from wsgiref.types import StartResponse

from prometheus_client import start_http_server
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector, CollectorRegistry

from commitlake.pipelines.errors import BadInput


def registry_of(collect: Callable[[], Iterable[Metric]]) -> CollectorRegistry:
    """Create a private registry that calls `collect` on each scrape."""

    class StoreCollector(Collector):
        def collect(self) -> Iterable[Metric]:
            return collect()

    registry = CollectorRegistry()
    registry.register(StoreCollector())
    return registry


@contextmanager
def http_endpoint(
    host: str, port: int, collect: Callable[[], Iterable[Metric]], health_problem: Callable[[], str | None]
) -> Iterator[str]:
    """Answer on background threads while the block runs, and yield the URL of the metrics.

    Raises:
        BadInput: If the address cannot be bound.
    """
    try:
        server, _ = start_http_server(port, host, registry_of(collect))
    except (OSError, OverflowError) as failure:
        raise BadInput(
            f"Cannot serve metrics on {host}:{port} ({failure}); choose another --metrics-port or --metrics-host.",
            code="PORT_UNAVAILABLE",
        ) from failure
    try:
        server.set_app(partial(_answer, server.get_app(), health_problem))
        yield f"http://{host}:{server.server_port}/metrics"
    finally:
        server.shutdown()
        server.server_close()


def _answer(
    metrics: Any, health_problem: Callable[[], str | None], request: dict[str, Any], respond: StartResponse
) -> Iterable[bytes]:
    if request["PATH_INFO"] != "/healthz":
        return metrics(request, respond)
    problem = health_problem()
    respond("200 OK" if problem is None else "503 Service Unavailable", [("Content-Type", "text/plain")])
    return [f"{problem or 'ok'}\n".encode()]
