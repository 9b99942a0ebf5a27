"""A MinIO server on loopback, behind a proxy that records requests and injects faults."""

import os
import shutil
import socket
import subprocess
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from pyarrow import fs
from tenacity import retry, stop_after_delay, wait_fixed

from tests.prerequisites import installed

LOOPBACK = "127.0.0.1"
ACCESS_KEY, SECRET_KEY, REGION = "test-access-key", "test-secret-key", "us-east-1"
# Keeps the clients and the server from contacting any other host.
OFFLINE = {"AWS_EC2_METADATA_DISABLED": "true", "MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off"}


@dataclass(frozen=True)
class S3Reply:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)

    @classmethod
    def error(cls, status: int, code: str) -> S3Reply:
        return cls(status, f"<Error><Code>{code}</Code><Message>injected</Message></Error>".encode())


@dataclass(frozen=True)
class S3Request:
    method: str
    path: str
    is_conditional: bool
    forward: Callable[[], S3Reply]

    @property
    def is_log_commit(self) -> bool:
        return self.method == "PUT" and "/commitlog/_delta_log/" in self.path and self.path.endswith(".json")


class FaultProxy(ThreadingHTTPServer):
    """Passes each request to `intercept`, which returns the reply, or None to drop the connection."""

    request_queue_size = 128

    def __init__(self, minio_port: int) -> None:
        super().__init__((LOOPBACK, 0), _ProxyHandler)
        self.minio_port = minio_port
        self.requests: list[tuple[str, str]] = []
        self.intercept: Callable[[S3Request], S3Reply | None] = lambda request: request.forward()
        self.direct = fs.S3FileSystem(
            access_key=ACCESS_KEY,
            secret_key=SECRET_KEY,
            region=REGION,
            endpoint_override=f"http://{LOOPBACK}:{minio_port}",
            allow_bucket_creation=True,
        )

    @property
    def hadoop_settings(self) -> dict[str, str]:
        return {
            "fs.s3a.endpoint": f"http://{LOOPBACK}:{self.server_port}",
            "fs.s3a.endpoint.region": REGION,
            "fs.s3a.path.style.access": "true",
            "fs.s3a.access.key": ACCESS_KEY,
            "fs.s3a.secret.key": SECRET_KEY,
            "fs.s3a.aws.credentials.provider": "org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider",
        }

    def write_profile(self, path: Path, base: Path) -> Path:
        """Write a Spark profile that is `base` plus the server's endpoint, region and keys."""
        settings = "".join(f"spark.hadoop.{name} {value}\n" for name, value in self.hadoop_settings.items())
        path.write_text(base.read_text() + settings)
        return path

    def new_bucket(self) -> str:
        name = f"test-{uuid.uuid4().hex[:12]}"
        self.direct.create_dir(name)
        return name

    def upload(self, directory: Path, to: str) -> str:
        """Copy a directory to `bucket/prefix`, without Hadoop's hidden checksum files, and return its URI."""
        for file in sorted(directory.rglob("[!.]*")):
            if file.is_file():
                with self.direct.open_output_stream(
                    f"{to}/{file.relative_to(directory)}", compression=None
                ) as out:
                    out.write(file.read_bytes())
        return f"s3a://{to}"


class _ProxyHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FaultProxy

    def _proxy(self) -> None:
        body = self._read_body()
        self.server.requests.append((self.command, self.path))
        request = S3Request(
            self.command, self.path, "If-None-Match" in self.headers, lambda: self._forward(body)
        )
        reply = self.server.intercept(request)
        if reply is None:
            self.close_connection = True
            return
        self.send_response_only(reply.status)
        for name, value in {"Content-Length": str(len(reply.body)), **reply.headers}.items():
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(reply.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _proxy

    def _read_body(self) -> bytes:
        """Read the body as sent, including any chunk framing."""
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body, size = b"", -1
        while size:
            line = self.rfile.readline()
            size = int(line, 16)
            body += line + self.rfile.read(size + 2)
        return body

    def _forward(self, body: bytes) -> S3Reply:
        # The Host header is signed, so it is passed on unchanged.
        headers = {name: value for name, value in self.headers.items() if name.lower() != "expect"}
        with closing(HTTPConnection(LOOPBACK, self.server.minio_port, timeout=60)) as connection:
            connection.request(self.command, self.path, body or None, headers)
            response = connection.getresponse()
            return S3Reply(response.status, response.read(), dict(response.getheaders()))

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def minio(directory: Path) -> Iterator[FaultProxy]:
    """Run MinIO with its data in `directory`, installing it first if necessary."""
    os.environ.update(OFFLINE)
    program = shutil.which("minio") or str(installed("minio") / "bin" / "minio")
    with socket.create_server((LOOPBACK, 0)) as unused:
        port = unused.getsockname()[1]
    settings = {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "MINIO_BROWSER": "off"}
    command = [program, "server", "--quiet", "--address", f"{LOOPBACK}:{port}", str(directory / "data")]
    with subprocess.Popen(command, env={**OFFLINE, **settings, "HOME": str(directory)}) as server:
        try:
            _wait_until_ready(port)
            with FaultProxy(port) as proxy:
                threading.Thread(target=proxy.serve_forever, daemon=True).start()
                try:
                    yield proxy
                finally:
                    proxy.shutdown()
        finally:
            server.kill()


@retry(stop=stop_after_delay(60), wait=wait_fixed(0.1), reraise=True)
def _wait_until_ready(port: int) -> None:
    with closing(HTTPConnection(LOOPBACK, port, timeout=5)) as connection:
        connection.request("GET", "/minio/health/cluster")
        assert connection.getresponse().status == 200
