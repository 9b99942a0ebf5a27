"""The jar cache, against a Maven repository on loopback."""

import hashlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from commitlake.pipelines.engine.runtime.delta_jars import (
    delta_artifact,
    delta_jars,
    installed_delta_artifact,
)
from commitlake.pipelines.engine.runtime.maven import (
    ATTEMPTS,
    Artifact,
    fetch_jars,
    is_same_server,
    jar_cache,
    retry_wait_seconds,
)
from commitlake.pipelines.engine.runtime.maven_settings import central_url, read_maven_settings
from commitlake.pipelines.errors import StoreError
from tests.conftest import run_job

JAR = Artifact("org.example", "library", "1.0")


@dataclass
class Repository:
    url: str = ""
    files: dict[str, bytes] = field(default_factory=dict)
    logins: list[str | None] = field(default_factory=list)
    # Status and headers of the next replies, which precede the ordinary ones.
    replies: list[tuple[int, dict[str, str]]] = field(default_factory=list)

    def publish(self, artifact: Artifact, content: bytes) -> None:
        self.files[f"/{artifact.repository_path}"] = content
        self.files[f"/{artifact.repository_path}.sha1"] = hashlib.sha1(content).hexdigest().encode()


def write_settings(xml: str) -> None:
    path = Path.home() / ".m2" / "settings.xml"
    path.parent.mkdir(exist_ok=True)
    path.write_text(f'<settings xmlns="http://maven.apache.org/SETTINGS/1.2.0">{xml}</settings>')


def mirror(url: str, of: str = "*") -> str:
    return f"<mirrors><mirror><id>m</id><mirrorOf>{of}</mirrorOf><url>{url}</url></mirror></mirrors>"


@pytest.fixture(autouse=True)
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Repository]:
    for name in ("HOME", "MAVEN_HOME", "XDG_CACHE_HOME", "JAVA_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    for name in ("COMMITLAKE_JARS", "COMMITLAKE_MAVEN_REPOSITORY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    repository = Repository()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            repository.logins.append(self.headers["Authorization"])
            ordinary = (200 if self.path in repository.files else 404, {})
            status, headers = repository.replies.pop(0) if repository.replies else ordinary
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(repository.files.get(self.path, b""))

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        repository.url = f"http://127.0.0.1:{server.server_port}"
        repository.publish(JAR, b"classes")
        write_settings(mirror(repository.url))
        yield repository
        server.shutdown()


def failure_of(artifact: Artifact) -> StoreError:
    with pytest.raises(StoreError) as raised:
        fetch_jars([artifact])
    assert not list(jar_cache().glob("*"))
    return raised.value


def test_second_fetch_uses_the_cache(repository: Repository) -> None:
    (path,) = fetch_jars([JAR])
    repository.files.clear()
    assert fetch_jars([JAR]) == [path]
    assert path.read_bytes() == b"classes"


def test_mirror_gets_its_credentials(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", "b")
    server = "<server><id>m</id><username>a</username><password>${env.TOKEN}</password></server>"
    write_settings(f"{mirror(repository.url)}<servers>{server}</servers>")
    fetch_jars([JAR])
    assert set(repository.logins) == {"Basic YTpi"}


def test_download_error_hides_the_password(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(
        "COMMITLAKE_MAVEN_REPOSITORY", repository.url.replace("//", "//user:secret@") + "/empty"
    )
    failure = failure_of(JAR)
    assert failure.code == "JAR_DOWNLOAD_FAILED"
    assert "secret" not in str(failure)


def test_wrong_checksum_is_not_cached(repository: Repository) -> None:
    assert failure_of(replace(JAR, sha256="0" * 64)).code == "JAR_CHECKSUM_MISMATCH"
    repository.files[f"/{JAR.repository_path}"] = b"class"
    assert failure_of(JAR).code == "JAR_CHECKSUM_MISMATCH"


def test_offline_mode_uses_only_the_local_repository(repository: Repository, tmp_path: Path) -> None:
    write_settings(
        mirror(repository.url) + "<offline>true</offline><localRepository>${user.home}/r</localRepository>"
    )
    assert failure_of(JAR).code == "JAR_DOWNLOAD_FAILED"
    local = tmp_path / "r" / JAR.repository_path
    local.parent.mkdir(parents=True)
    local.write_bytes(b"local")
    assert fetch_jars([JAR])[0].read_bytes() == b"local"
    assert repository.logins == []


def test_proxy_receives_the_request(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "")
    proxy = f"<proxy><host>127.0.0.1</host><port>{repository.url.rpartition(':')[2]}</port></proxy>"
    write_settings(f"{mirror(repository.url)}<proxies>{proxy}</proxies>")
    # Only requests to a proxy carry the absolute URL.
    repository.files = {repository.url + path: content for path, content in repository.files.items()}
    assert fetch_jars([JAR])[0].read_bytes() == b"classes"


def test_unwritable_cache_is_reported(tmp_path: Path) -> None:
    (tmp_path / "commitlake").touch()
    assert failure_of(JAR).code == "JAR_CACHE_NOT_WRITABLE"


@pytest.mark.parametrize(
    ("pattern", "applies"),
    [("central", True), ("a, external:*", True), ("*,!central", False), ("external:http:*", False)],
)
def test_mirror_patterns(repository: Repository, pattern: str, applies: bool) -> None:
    write_settings(mirror(repository.url, pattern))
    assert read_maven_settings().url == (repository.url if applies else central_url())


def test_installed_jars_work_offline(
    repository: Repository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    delta, storage = installed_delta_artifact(), Artifact("io.delta", "delta-storage", "1")
    dependencies = "".join(
        f"<dependency><groupId>{group}</groupId><artifactId>{name}</artifactId><version>1</version>{scope}</dependency>"
        for group, name, scope in [
            ("io.delta", storage.name, ""),
            ("io.delta", "t", "<scope>test</scope>"),
            ("a", "b", ""),
        ]
    )
    for artifact in (delta, storage):
        repository.publish(artifact, b"classes")
        pom = f"<project><dependencies>{dependencies}</dependencies></project>"
        repository.publish(replace(artifact, extension="pom"), pom.encode())
    assert run_job(["install_jars", "--to", str(tmp_path / "jars")]).exit_status == 0

    repository.files.clear()
    copied = (tmp_path / "jars").rename(tmp_path / "copied")
    monkeypatch.setenv("COMMITLAKE_JARS", str(copied))
    assert delta_jars() == [copied / delta.file_name, copied / storage.file_name]


def test_delta_artifact_matches_spark() -> None:
    assert delta_artifact("4.3.1+vendor.0", "4.5.0").file_name == "delta-spark_4.3_2.13-4.5.0.jar"
    assert delta_artifact("4.2.5", "4.5.0").file_name == "delta-spark_4.2_2.13-4.5.0.jar"
    assert delta_artifact("4.2.0", "4.4.1").file_name == "delta-spark_4.2_2.13-4.4.1.jar"


@pytest.mark.parametrize(
    "versions", [("3.5.6", "3.3.2"), ("4.1.1", "4.4.1"), ("4.2.0", "4.4.0"), ("4.3.0", "4.4.1")]
)
def test_unsupported_engine_is_rejected(versions: tuple[str, str]) -> None:
    with pytest.raises(StoreError) as raised:
        delta_artifact(*versions)
    assert raised.value.code == "ENGINE_UNSUPPORTED"


def test_default_repository_comes_from_spark(monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert central_url().startswith("https://")
    assert central_url().endswith("/maven2")


def test_busy_repository_is_retried(repository):
    repository.replies = [(429, {"Retry-After": "0"}), (503, {"Retry-After": "0"})]
    assert fetch_jars([JAR])[0].read_bytes() == b"classes"


@pytest.mark.parametrize(("status", "requests"), [(503, ATTEMPTS), (401, 1)])
def test_retries_are_limited(repository, status, requests):
    repository.replies = [(status, {"Retry-After": "0"})] * (ATTEMPTS + 1)
    assert (failure_of(JAR).code, len(repository.logins)) == ("JAR_DOWNLOAD_FAILED", requests)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [("7", 7), ("9999", 60), ("Thu, 01 Jan 2026 00:00:30 GMT", 30), (None, 4), ("soon", 4)],
)
def test_retry_wait(header, seconds):
    assert retry_wait_seconds(header, 3, datetime(2026, 1, 1, tzinfo=UTC)) == seconds


@pytest.mark.parametrize(("host", "login"), [("127.0.0.1", "Basic YTpi"), ("localhost", None)])
def test_redirect_keeps_credentials_on_the_same_host(repository, monkeypatch, host, login):
    monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
    monkeypatch.setenv("COMMITLAKE_MAVEN_REPOSITORY", repository.url.replace("//", "//a:b@"))
    target = f"{repository.url.replace('127.0.0.1', host)}/{JAR.repository_path}"
    repository.replies = [(302, {"Location": target})]
    assert fetch_jars([JAR])[0].read_bytes() == b"classes"
    assert repository.logins[:2] == ["Basic YTpi", login]


@pytest.mark.parametrize(
    ("origin", "target", "is_same"),
    [
        ("https://r.example/maven", "https://R.example:443/blobs/1", True),
        ("http://r.example", "https://r.example/a", True),
        ("https://r.example", "http://r.example/a", False),
        ("https://r.example", "https://r.example:9000/a", False),
    ],
)
def test_same_server(origin, target, is_same):
    assert is_same_server(origin, target) is is_same


@pytest.mark.parametrize(
    ("scheme", "protocols", "port"),
    [
        ("https", ["http", "https"], 2),
        ("http", ["https", "http"], 2),
        ("https", [""], 1),
        ("http", ["https", "socks5"], None),
    ],
)
def test_proxy_is_chosen_by_protocol(scheme, protocols, port):
    proxies = "".join(
        f"<proxy><protocol>{protocol}</protocol><host>127.0.0.1</host><port>{number}</port></proxy>"
        for number, protocol in enumerate(protocols, 1)
    )
    write_settings(f"{mirror(f'{scheme}://r.example')}<proxies>{proxies}</proxies>")
    assert read_maven_settings().proxy == (port and f"http://127.0.0.1:{port}")


def central_profile(url, activation=""):
    repositories = f"<repositories><repository><id>central</id><url>{url}</url></repository></repositories>"
    return f"<profiles><profile><id>p</id>{activation}{repositories}</profile></profiles>"


def test_active_profile_redefines_central(repository):
    server = (
        "<servers><server><id>central</id><username>a</username><password>b</password></server></servers>"
    )
    write_settings(central_profile(repository.url))
    assert read_maven_settings().url == central_url()
    write_settings(
        f"{central_profile(repository.url)}{server}<activeProfiles><activeProfile>p</activeProfile></activeProfiles>"
    )
    assert read_maven_settings().url == repository.url
    fetch_jars([JAR])
    assert set(repository.logins) == {"Basic YTpi"}


@pytest.mark.parametrize(("pattern", "url"), [("*", "https://m.example"), ("other", "https://p.example")])
def test_mirror_overrides_a_profile(pattern, url):
    by_default = "<activation><activeByDefault>true</activeByDefault></activation>"
    write_settings(central_profile("https://p.example", by_default) + mirror("https://m.example", pattern))
    assert read_maven_settings().url == url
