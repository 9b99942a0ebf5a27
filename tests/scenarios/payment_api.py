"""A payment API on loopback, with a rate limit, idempotency keys and its own record of charges."""

import json
import threading
import time
from collections import defaultdict, deque
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

CALLS_PER_SECOND = 50
CHARGE_SECONDS = 0.05
# In place of a status: the connection is closed without an answer.
NO_ANSWER = 0


class PaymentApi:
    """The state of the API. A call without an idempotency key is charged every time."""

    def __init__(self):
        self._lock = threading.Lock()
        self._admitted = deque()
        self._bodies, self._running = {}, set()
        self._outage = deque()
        # The invoice of each charge, and the invoice and status of each call.
        self.charges, self.calls = [], []
        # The idempotency keys of each invoice's calls.
        self.keys = defaultdict(set)
        # The `time.monotonic` at which each invoice's last call arrived.
        self.called_at = {}
        # The status with which each of these invoices is refused.
        self.refusals = {}

    def start_outage(self, *statuses):
        """Answer the next calls with these statuses. A call that gets NO_ANSWER is still charged."""
        with self._lock:
            self._outage.extend(statuses)

    def call(self, key, body):
        invoice = json.loads(body)["id"]
        with self._lock:
            self.keys[invoice].add(key)
            self.called_at[invoice] = time.monotonic()
            outage = self._outage.popleft() if self._outage else None
            status = outage or self._admit(key, body, invoice)
        if status is None:
            time.sleep(CHARGE_SECONDS)
            with self._lock:
                self.charges.append(invoice)
                self._running.discard(key)
            status = 201
        status = status if outage is None else outage
        self.calls.append((invoice, status))
        return status

    def _admit(self, key, body, invoice):
        """Return the status of a call that charges nothing, or None. The limit applies to any one second."""
        now = time.monotonic()
        while self._admitted and self._admitted[0] <= now - 1:
            self._admitted.popleft()
        if len(self._admitted) >= CALLS_PER_SECOND:
            return 429
        self._admitted.append(now)
        if key in self._running:
            return 409
        if key in self._bodies:
            return 200 if self._bodies[key] == body else 422
        if invoice in self.refusals:
            return self.refusals[invoice]
        if key is not None:
            self._bodies[key] = body
            self._running.add(key)
        return None


class _Server(ThreadingHTTPServer):
    request_queue_size = 128


@contextmanager
def serving(api):
    """Serve the API, and yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            length = int(self.headers["Content-Length"])
            body = self.rfile.read(length)
            if len(body) < length:  # the client was killed
                return
            status = api.call(self.headers["Idempotency-Key"], body)
            if status != NO_ANSWER:
                self.send_response(status)
                self.send_header("Content-Length", "0")
                self.end_headers()

        def log_message(self, *_):
            pass

    with _Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/charges"
        finally:
            server.shutdown()
