"""The webhook endpoints of 50 tenants on loopback, with their own record of the calls."""

import threading
import time
from collections import deque
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

BULK, DOWN, SLOW, LIMITED = TROUBLED = "acme", "globex", "initech", "umbrella"
HEALTHY = tuple(f"tenant{number}" for number in range(46))
SLOW_SECONDS, CALLS_PER_SECOND = 3, 6


class Call(NamedTuple):
    """A call as it arrived. `run` numbers the starts of the service, and `at` is a `time.monotonic`."""

    run: int
    tenant: str
    key: str
    status: int
    at: float


class WebhookApi:
    """The state of the endpoints. While `is_troubled`, DOWN answers 503 and SLOW is slow. LIMITED always has its limit."""

    def __init__(self):
        self._lock = threading.Lock()
        self._calls, self._admitted = [], deque()
        self.is_troubled = False
        # LIMITED refuses this many further calls, whatever their rate.
        self.refusals = 0

    def calls(self, *tenants, status=None, run=None):
        """Return the calls in the order of their arrival, by default those of all tenants."""
        with self._lock:
            calls = self._calls.copy()
        return [
            each
            for each in calls
            if (not tenants or each.tenant in tenants)
            and status in (None, each.status)
            and run in (None, each.run)
        ]

    def delivered(self, *tenants, run=None):
        """Return the unique keys of the accepted calls."""
        return {each.key for each in self.calls(*tenants, status=200, run=run)}

    def call(self, run, tenant, key):
        with self._lock:
            now = time.monotonic()
            status = self._status(tenant, now)
            self._calls.append(Call(run, tenant, key, status, now))
        if tenant == SLOW and self.is_troubled:
            time.sleep(SLOW_SECONDS)
        return status

    def _status(self, tenant, now):
        if tenant == DOWN and self.is_troubled:
            return 503
        if tenant == LIMITED:
            while self._admitted and self._admitted[0] <= now - 1:
                self._admitted.popleft()
            if self.refusals or len(self._admitted) >= CALLS_PER_SECOND:
                self.refusals = max(self.refusals - 1, 0)
                return 429
            self._admitted.append(now)
        return 200


class _Server(ThreadingHTTPServer):
    request_queue_size = 128


@contextmanager
def serving(api):
    """Serve the API, and yield its URL. The path of a call is /RUN/TENANT."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            with suppress(ConnectionError):  # the client was killed
                length = int(self.headers["Content-Length"])
                if len(self.rfile.read(length)) < length:
                    return
                _, run, tenant = self.path.split("/")
                status = api.call(int(run), tenant, self.headers["Idempotency-Key"])
                self.send_response(status)
                if status == 429:
                    self.send_header("Retry-After", "1")
                self.send_header("Content-Length", "0")
                self.end_headers()

        def log_message(self, *_):
            pass

    with _Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
