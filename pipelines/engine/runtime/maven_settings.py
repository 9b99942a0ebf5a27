"""Read the repository, credentials, proxy and offline flag from Maven's settings.xml."""

import os
import re
import shutil
from dataclasses import dataclass, field
from fnmatch import fnmatch
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit
from xml.etree import ElementTree
from xml.etree.ElementTree import Element
from zipfile import ZipFile

from commitlake.pipelines.errors import StoreError

REPOSITORY_VARIABLE = "COMMITLAKE_MAVEN_REPOSITORY"


@dataclass(frozen=True)
class MavenSettings:
    """Where to look for artifacts.

    Attributes:
        url: Maven Central, or the mirror or profile's repository that replaces it, without credentials.
        local_repository: Maven's own cache, which is searched first.
        offline: Whether downloads are disabled.
        login: `user:password` for HTTP basic authentication.
        proxy: Proxy URL. If None, `https_proxy` and related variables apply.
    """

    url: str
    local_repository: Path
    offline: bool
    login: str | None = field(repr=False)
    proxy: str | None = field(repr=False)


def read_maven_settings() -> MavenSettings:
    """Merge ~/.m2/settings.xml with the global settings. COMMITLAKE_MAVEN_REPOSITORY overrides the mirror."""
    settings = _merged_files()
    url, login = os.environ.get(REPOSITORY_VARIABLE), None
    if not url and (source := _central_replacement(settings)) is not None:
        url = _text(source, "url")
        login = _server_login(settings, _text(source, "id"))
    parts = urlsplit(url or central_url())
    user_info, _, host = parts.netloc.rpartition("@")
    return MavenSettings(
        url=parts._replace(netloc=host).geturl().rstrip("/"),
        local_repository=Path(_text(settings, "localRepository") or Path.home() / ".m2" / "repository"),
        offline=_text(settings, "offline") == "true",
        login=unquote(user_info) or login,
        proxy=_proxy(settings, parts.scheme, parts.hostname or ""),
    )


def central_url() -> str:
    """Read Maven Central's URL from Spark's Ivy jar or, if Spark is not installed, from Maven's own jars."""
    pyspark, mvn = find_spec("pyspark"), shutil.which("mvn")
    homes = [*(pyspark.submodule_search_locations or () if pyspark else ()), os.environ.get("SPARK_HOME")]
    sources = [
        (jar, "org/apache/ivy/core/settings/repository.properties", r"default\.artifact\.root\s*=\s*(\S+)")
        for home in filter(None, homes)
        for jar in Path(home).glob("jars/ivy-*.jar")
    ]
    if mvn:
        jars = Path(mvn).resolve().parents[1].glob("lib*/**/maven-model-builder*.jar")
        sources += [(jar, "org/apache/maven/model/pom-4.0.0.xml", "<url>(.+?)</url>") for jar in jars]
    for jar, name, pattern in sources:
        with ZipFile(jar) as archive:
            if name in archive.namelist() and (found := re.search(pattern, archive.read(name).decode())):
                return found[1].rstrip("/")
    raise StoreError(
        f"No Maven repository is configured. Install Maven, or set {REPOSITORY_VARIABLE}.",
        code="MAVEN_SETTINGS_INVALID",
    )


def _merged_files() -> Element:
    """Concatenate the user's and the global settings.xml. The user's entries come first, so they take precedence."""
    installation = os.environ.get("MAVEN_HOME") or os.environ.get("M2_HOME")
    merged = Element("settings")
    for directory in (
        Path.home() / ".m2",
        Path(installation, "conf") if installation else Path("/etc/maven"),
    ):
        path = directory / "settings.xml"
        try:
            merged.extend(ElementTree.parse(path).getroot())
        except FileNotFoundError:
            continue
        except (OSError, ElementTree.ParseError) as failure:
            raise StoreError(
                f"Cannot read the Maven settings in {path}: {failure}.", code="MAVEN_SETTINGS_INVALID"
            ) from failure
    return merged


def _central_replacement(settings: Element) -> Element | None:
    """Select the source of `central` as Maven does: its own mirror, the first matching one, or a profile's repository."""
    redefined = _redefined_central(settings)
    url = urlsplit("" if redefined is None else _text(redefined, "url"))
    is_local = url.scheme == "file" or url.hostname in ("localhost", "127.0.0.1")
    matching = {"central", "*"} if is_local else {"central", "*", "external:*"}
    mirrors = settings.findall("{*}mirrors/{*}mirror")
    for mirror in sorted(mirrors, key=lambda mirror: _text(mirror, "mirrorOf") != "central"):
        patterns = {pattern.strip() for pattern in _text(mirror, "mirrorOf").split(",")}
        if patterns & matching and "!central" not in patterns:
            return mirror
    return redefined


def _redefined_central(settings: Element) -> Element | None:
    """Find the repository `central` in a profile that is listed as active or is active by default. A file's last wins."""
    active = {(name.text or "").strip() for name in settings.iterfind("{*}activeProfiles/{*}activeProfile")}
    for profiles in settings.iterfind("{*}profiles"):
        for profile in reversed(profiles):
            is_default = _text(profile, "activation/{*}activeByDefault") == "true"
            if is_default or _text(profile, "id") in active:
                for repository in profile.iterfind("{*}repositories/{*}repository"):
                    if _text(repository, "id") == "central" and _text(repository, "url"):
                        return repository
    return None


def _server_login(settings: Element, server_id: str) -> str | None:
    for server in settings.iterfind("{*}servers/{*}server"):
        if _text(server, "id") == server_id and _text(server, "username"):
            return f"{_text(server, 'username')}:{_text(server, 'password')}"
    return None


def _proxy(settings: Element, scheme: str, host: str) -> str | None:
    """Select a proxy as Maven does. Its `protocol` is that of the repositories it serves; HTTPS falls back to `http`."""
    proxies = settings.findall("{*}proxies/{*}proxy")
    for proxy in (
        proxy
        for protocol in (scheme, "http")
        for proxy in proxies
        if (_text(proxy, "protocol").lower() or "http") == protocol
    ):
        is_bypassed = any(
            fnmatch(host, pattern.strip()) for pattern in _text(proxy, "nonProxyHosts").split("|")
        )
        if _text(proxy, "active") != "false" and not is_bypassed:
            user, password = (quote(_text(proxy, name), safe="") for name in ("username", "password"))
            user_info = f"{user}:{password}@" if user else ""
            return f"http://{user_info}{_text(proxy, 'host')}:{_text(proxy, 'port') or 8080}"
    return None


def _text(parent: Element, name: str) -> str:
    """Return a child element's text with `${user.home}` and `${env.NAME}` expanded."""
    text = parent.findtext(f"{{*}}{name}", "").strip().replace("${user.home}", str(Path.home()))
    return re.sub(r"\$\{env\.(\w+)}", lambda match: os.environ.get(match[1], match[0]), text)
