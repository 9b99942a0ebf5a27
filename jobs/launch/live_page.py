"""The loopback HTTP server of `ui` and `report --watch`."""

import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from flask import Blueprint, Flask, Response, g, request
from werkzeug.datastructures import ImmutableMultiDict
from werkzeug.serving import WSGIRequestHandler, make_server

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.monitoring.execution.failures import first_line
from commitlake.pipelines.monitoring.report.operation import render_report
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.pages import render_page
from commitlake.pipelines.monitoring.ui.routes import search_routes
from commitlake.pipelines.reading.query.out_file import expect_out_file
from commitlake.pipelines.reading.query.replicas import replica_to_query
from commitlake.pipelines.times import system_time_ms

LOOPBACK = "127.0.0.1"
# Requests for other host names are rejected to prevent DNS rebinding.
ALLOWED_HOSTS = (LOOPBACK, "localhost")
_NEEDS_TOKEN = "Open the address that commitlake has printed, including its token."
_RELOAD_SOON = {"Refresh": "2"}


def serve(run: Run, port: int, every: float, replica: str | None, out: Path | None = None) -> dict[str, Any]:
    """Serve message search and a report that refreshes every `every` seconds, until Ctrl-C.

    Search is available as soon as the store is open. If a refresh fails, the previous report stays up and says so.
    """
    counts = {"out": None if out is None else str(out), "bytes": 0, "pages": 0}
    searches = ActiveSearches()
    if out is not None:
        expect_out_file(out)
    try:
        with LivePage(port, search_routes(run, searches, replica), lambda: run.now_ms) as live:
            replica_to_query(run.store, replica, lambda _: None)  # starts Spark, and rejects a wrong store
            live.open(render_page("building.html", store=run.store_uri))
            run.info(
                f"serving {live.address} and refreshing its report every {every:g} s; press Ctrl-C to stop"
            )
            while True:
                started = time.monotonic()
                try:
                    page = render_report(run, out, replica, live.next_version, searches.wait_until_idle)
                except Exception as failure:
                    if live.shown == 0 or run.is_interruption(failure):
                        raise
                    run.warn(f"the report could not be refreshed: {first_line(failure)}")
                    live.show_failure(with_period(first_line(failure)))
                else:
                    live.show(page.html)
                    counts |= {"bytes": page.bytes, "pages": live.shown}
                time.sleep(every)
                if run.fixed_now_ms is not None:  # --now sets the time of the first version only
                    run.fixed_now_ms += int((time.monotonic() - started) * 1000)
    except (Exception, KeyboardInterrupt) as failure:
        if not run.is_interruption(failure):
            raise
        run.info("stopped")
    return counts


class LivePage:
    """Serves the report at `/` and its state at `/status`, which the page polls to know if it is current.

    Every local user can reach the port, so a request needs the random token of `address`: as the parameter `token`, or
    in the cookie that such a request sets.
    """

    def __init__(
        self, port: int, routes: Blueprint | None = None, clock: Callable[[], int] = system_time_ms
    ) -> None:
        """Bind the port, or raise BadInput. Nothing is served until `open` or `show`.

        `clock` is the report's clock, in epoch milliseconds. The page computes its age from it.
        """
        self.shown = 0
        self._clock = clock
        self._failure: str | None = None
        self._page: str | None = None
        self._token = secrets.token_urlsafe(24)
        # Bind here, because Werkzeug exits the process if it cannot.
        try:
            listener = socket.create_server((LOOPBACK, port))
        except OSError as failure:
            raise BadInput(
                f"Cannot listen on {LOOPBACK}:{port} ({os.strerror(failure.errno or 0)}); choose another --port, "
                "or omit it to use a free one.",
                code="PORT_UNAVAILABLE",
            ) from failure
        with listener:  # the server duplicates the socket
            self._port = listener.getsockname()[1]
            self._server = make_server(
                LOOPBACK,
                port,
                self._app(routes),
                threaded=True,
                request_handler=_QuietHandler,
                fd=listener.fileno(),
            )

    @property
    def address(self) -> str:
        return self.address_of("/")

    def address_of(self, path: str) -> str:
        """Return the address of a page, such as `/search?key=a`, with the token."""
        return f"http://{LOOPBACK}:{self._port}{path}{'&' if '?' in path else '?'}token={self._token}"

    @property
    def next_version(self) -> str:
        return str(self.shown + 1)

    def open(self, placeholder: str) -> None:
        """Start answering, with `placeholder` instead of the report until the first one is shown."""
        self._page = placeholder

    def show(self, page: str) -> None:
        """Replace the served report."""
        self._page = page
        self._failure = None
        self.shown += 1

    def show_failure(self, reason: str) -> None:
        """Have the served report say that its refresh has failed, until the next `show`."""
        self._failure = reason

    def _status(self) -> dict[str, Any]:
        return {"version": str(self.shown), "failure": self._failure, "now_ms": self._clock()}

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _app(self, routes: Blueprint | None) -> Flask:
        app = Flask(__name__, static_folder=None)
        app.add_url_rule(
            "/", "report", lambda: Response(self._page, headers={} if self.shown else _RELOAD_SOON)
        )
        app.add_url_rule("/status", "status", self._status)
        if routes is not None:
            app.register_blueprint(routes)

        cookie = f"commitlake-{self._port}"  # a browser shares cookies among the ports of a host

        @app.before_request
        def admit() -> Response | None:
            if request.headers.get("Host", "").partition(":")[0] not in ALLOWED_HOSTS:
                return Response("Not found", 404, mimetype="text/plain")
            parameters = request.args.copy()
            token = parameters.pop("token", request.cookies.get(cookie, ""))
            if not secrets.compare_digest(token.encode(), self._token.encode()):
                return Response(_NEEDS_TOKEN, 403, mimetype="text/plain")
            request.args, g.is_admitted = ImmutableMultiDict(parameters), True
            if self._page is None:  # the main thread is still starting Spark
                return Response("commitlake is starting.", 503, _RELOAD_SOON, mimetype="text/plain")
            return None

        @app.after_request
        def keep_private(response: Response) -> Response:
            response.cache_control.no_store = True
            response.headers["Referrer-Policy"] = "no-referrer"
            if "is_admitted" in g:
                response.set_cookie(cookie, self._token, httponly=True, samesite="Lax")
            return response

        return app


class _QuietHandler(WSGIRequestHandler):
    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Suppress the access log, which polling would flood."""
