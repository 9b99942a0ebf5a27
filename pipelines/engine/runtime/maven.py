"""Download Maven artifacts into a per-user cache.

Maven need not be installed. The wheel build imports this module, so it uses only the standard library.
"""

import base64
import hashlib
import logging
import os
import time
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import BaseHandler, ProxyHandler, Request, build_opener
from xml.etree import ElementTree

from commitlake.pipelines.engine.runtime.maven_settings import (
    REPOSITORY_VARIABLE,
    MavenSettings,
    read_maven_settings,
)
from commitlake.pipelines.errors import StoreError

log = logging.getLogger("commitlake")

CACHE_VARIABLE = "COMMITLAKE_JARS"
TIMEOUT_SECONDS = 60
# Rate limits and temporary failures of a repository or its gateway.
RETRIED_STATUSES = (429, 502, 503, 504)
ATTEMPTS = 5
MAX_WAIT_SECONDS = 60


@dataclass(frozen=True)
class Artifact:
    """A file in a Maven repository. Without a pinned `sha256`, a download is verified against the repository's SHA-1."""

    group: str
    name: str
    version: str
    sha256: str | None = None
    extension: str = "jar"

    @property
    def file_name(self) -> str:
        return f"{self.name}-{self.version}.{self.extension}"

    @property
    def repository_path(self) -> str:
        return f"{self.group.replace('.', '/')}/{self.name}/{self.version}/{self.file_name}"


def jar_cache() -> Path:
    """Return the directory in COMMITLAKE_JARS, by default ~/.cache/commitlake/jars."""
    if configured := os.environ.get(CACHE_VARIABLE):
        return Path(configured).absolute()
    return user_cache() / "jars"


def user_cache() -> Path:
    """Return commitlake's directory in the user's cache. Raises StoreError if the user has no home directory."""
    try:
        return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "commitlake")
    except RuntimeError:
        raise StoreError(
            f"The user id {os.getuid()} has no name, and so no home directory for the jar cache. Add the user to "
            "/etc/passwd, or set HOME.",
            code="JAR_CACHE_NOT_WRITABLE",
        ) from None


def fetch_jars(artifacts: Iterable[Artifact]) -> list[Path]:
    """Return the cached path of each artifact, downloading missing ones. Dependencies are not followed.

    Safe to call from concurrent processes.

    Raises:
        StoreError: If a download fails, its checksum is wrong or the cache is not writable.
    """
    return [_fetch(artifact) for artifact in artifacts]


def with_group_dependencies(root: Artifact) -> list[Artifact]:
    """List an artifact and its transitive runtime dependencies in the same group. The POMs must use literal versions."""
    artifacts = [root]
    for artifact in artifacts:  # The list grows during the loop.
        pom = _fetch(Artifact(artifact.group, artifact.name, artifact.version, extension="pom"))
        for entry in ElementTree.parse(pom).iterfind("{*}dependencies/{*}dependency"):
            group, name, version, scope = (
                entry.findtext(f"{{*}}{tag}", "") for tag in ("groupId", "artifactId", "version", "scope")
            )
            is_new = all(known.name != name for known in artifacts)
            if group == root.group and scope in ("", "compile", "runtime") and is_new:
                artifacts.append(Artifact(group, name, version))
    return artifacts


def add_to_cache(file_name: str, content: bytes) -> Path:
    """Write a file to the cache atomically, so that no process reads a partial jar."""
    cache = jar_cache()
    partial = cache / f".{uuid.uuid4().hex}.part"
    try:
        cache.mkdir(parents=True, exist_ok=True)
        try:
            partial.write_bytes(content)
            return partial.replace(cache / file_name)
        finally:
            partial.unlink(missing_ok=True)
    except OSError as failure:
        raise StoreError(
            f"Cannot write {file_name} to the jar cache {cache}: {failure.strerror}. "
            f"Set {CACHE_VARIABLE} to a writable directory.",
            code="JAR_CACHE_NOT_WRITABLE",
        ) from failure


def _fetch(artifact: Artifact) -> Path:
    cached = jar_cache() / artifact.file_name
    if cached.is_file():
        return cached
    settings = read_maven_settings()
    local = settings.local_repository / artifact.repository_path
    if local.is_file():
        source, content = str(settings.local_repository), local.read_bytes()
    else:
        source, content = settings.url, _download(artifact, settings)
    if artifact.sha256 is not None:
        _verify(artifact, source, hashlib.sha256(content).hexdigest(), artifact.sha256)
    return add_to_cache(artifact.file_name, content)


def _download(artifact: Artifact, settings: MavenSettings) -> bytes:
    if settings.offline:
        raise _download_error(artifact, settings, "Maven's settings.xml enables offline mode")
    if artifact.extension == "jar":
        log.warning("Downloading %s to %s", artifact.file_name, jar_cache())
    try:
        content = _get(settings, artifact.repository_path)
        if artifact.sha256 is None:
            # Some checksum files have a file name after the 40 digits.
            published = _get(settings, f"{artifact.repository_path}.sha1").strip()[:40].decode().lower()
            _verify(artifact, settings.url, hashlib.sha1(content).hexdigest(), published)
    except (OSError, HTTPException, ValueError) as failure:
        raise _download_error(artifact, settings, str(failure)) from failure
    return content


def _get(settings: MavenSettings, path: str) -> bytes:
    proxies = dict.fromkeys(("http", "https"), settings.proxy) if settings.proxy else None
    opener, attempt = build_opener(ProxyHandler(proxies), _RepositoryLogin(settings)), 1
    while True:
        request = Request(f"{settings.url}/{path}", headers={"User-Agent": "commitlake"})
        try:
            with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
                return bytes(response.read())
        except HTTPError as failure:
            failure.close()
            if failure.code not in RETRIED_STATUSES or attempt == ATTEMPTS:
                raise
            seconds = retry_wait_seconds(failure.headers.get("Retry-After"), attempt, datetime.now(UTC))
            log.warning("%s answered HTTP %d; retrying in %.0f s", settings.url, failure.code, seconds)
        time.sleep(seconds)
        attempt += 1


def retry_wait_seconds(retry_after: str | None, attempt: int, now: datetime) -> float:
    """Return the wait that a Retry-After header asks for, as seconds or a date, or else an exponential backoff."""
    text = (retry_after or "").strip()
    try:
        seconds = int(text) if text.isdecimal() else (parsedate_to_datetime(text) - now).total_seconds()
    except TypeError, ValueError:
        seconds = 2 ** (attempt - 1)
    return min(max(seconds, 0), MAX_WAIT_SECONDS)


def is_same_server(repository: str, url: str) -> bool:
    """Return whether a URL has the repository's scheme, host and port, or is its upgrade to HTTPS on the default port."""
    origin, target = (
        (parts.scheme, parts.hostname, parts.port or {"http": 80, "https": 443}.get(parts.scheme))
        for parts in map(urlsplit, (repository, url))
    )
    return origin == target or (origin, target) == (("http", origin[1], 80), ("https", origin[1], 443))


class _RepositoryLogin(BaseHandler):
    """Authenticates requests to the repository, including redirected ones, but not those to an object store behind it."""

    def __init__(self, settings: MavenSettings) -> None:
        self._settings = settings

    def http_request(self, request: Request) -> Request:
        if self._settings.login and is_same_server(self._settings.url, request.full_url):
            token = base64.b64encode(self._settings.login.encode()).decode()
            request.add_unredirected_header("Authorization", f"Basic {token}")
        return request

    https_request = http_request


def _verify(artifact: Artifact, source: str, actual: str, expected: str) -> None:
    if actual != expected:
        raise StoreError(
            f"{artifact.file_name} from {source} has checksum {actual}; expected {expected}. "
            "The file was not used. Check that repository.",
            code="JAR_CHECKSUM_MISMATCH",
        )


def _download_error(artifact: Artifact, settings: MavenSettings, reason: str) -> StoreError:
    return StoreError(
        f"Cannot download {artifact.file_name} from {settings.url}: {reason}. Set a mirror in ~/.m2/settings.xml or "
        f"{REPOSITORY_VARIABLE}. To work offline, run `commitlake install_jars --to DIR` on a connected machine, "
        f"copy DIR here and set {CACHE_VARIABLE}=DIR.",
        code="JAR_DOWNLOAD_FAILED",
    )
