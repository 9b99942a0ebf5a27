"""The loopback HTTP server of `report --watch`."""

import os
import socket
import threading
from typing import Self

from flask import Blueprint, Flask, Response, request
from werkzeug.serving import WSGIRequestHandler, make_server

from commitlake.pipelines.errors import BadInput

LOOPBACK = "127.0.0.1"
# Requests for other host names are rejected to prevent DNS rebinding.
ALLOWED_HOSTS = (LOOPBACK, "localhost")


class LivePage:
    """Serves the report at `/` and its version at `/version`, which the page polls to know when to reload."""

    def __init__(self, port: int, routes: Blueprint | None = None) -> None:
        """Bind the port, or raise BadInput. Additional `routes` become available with the first report."""
        self.shown = 0
        self._page = ""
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
            self.address = f"http://{LOOPBACK}:{listener.getsockname()[1]}/"
            self._server = make_server(
                LOOPBACK,
                port,
                self._app(routes),
                threaded=True,
                request_handler=_QuietHandler,
                fd=listener.fileno(),
            )

    @property
    def next_version(self) -> str:
        return str(self.shown + 1)

    def show(self, page: str) -> None:
        """Replace the served report."""
        self._page = page
        self.shown += 1

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _app(self, routes: Blueprint | None) -> Flask:
        app = Flask(__name__, static_folder=None)
        app.add_url_rule("/", "report", lambda: self._page)
        app.add_url_rule("/version", "version", lambda: Response(str(self.shown), content_type="text/plain"))
        if routes is not None:
            app.register_blueprint(routes)

        @app.before_request
        def admit() -> Response | None:
            if request.headers.get("Host", "").partition(":")[0] not in ALLOWED_HOSTS:
                return Response("Not found", 404, mimetype="text/plain")
            if request.blueprint is not None and not self.shown:  # the main thread is still starting Spark
                return Response("commitlake is starting.", 503, {"Refresh": "2"}, mimetype="text/plain")
            return None

        @app.after_request
        def forbid_caching(response: Response) -> Response:
            response.cache_control.no_store = True
            return response

        return app


class _QuietHandler(WSGIRequestHandler):
    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Suppress the access log, which polling would flood."""
