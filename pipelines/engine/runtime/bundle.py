"""Build the files that a cluster needs, so that its nodes require only Java and a bare Python."""

import hashlib
import os
import re
import sys
import tarfile
import tomllib
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import Distribution, distributions, requires
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from commitlake.pipelines.engine.runtime.log_store_jar import BUNDLED_JAR, log_store_jar
from commitlake.pipelines.engine.runtime.profiles import parse_profile, resolve_paths, rewrite_profile
from commitlake.pipelines.engine.runtime.resources import HOME, IS_CHECKOUT, PACKAGE, PROFILES
from commitlake.pipelines.errors import BadInput

CODE, PACKAGES = "commitlake.zip", "commitlake-packages.tar.gz"
CLUSTER_MANAGERS = ("standalone", "yarn", "kubernetes")
# Large packages that only the drivers of `validate` and `report` import.
REPORT_PACKAGES = frozenset((
    "great-expectations", "grpcio", "grpcio-status", "googleapis-common-protos", "altair", "vl-convert-python", "itables",
    "flask", "werkzeug",
))  # fmt: skip
# Scripts outside site-packages, bytecode and large test suites.
_OMITTED_FILES = re.compile(r"^\.\./|\.pyc$|^(pandas|pyarrow|scipy)/(.+/)?tests/")


def write_bundle(
    directory: Path, *, with_reports: bool = False, packages_from: Path | None = None
) -> list[Path]:
    """Write the code, its dependencies and one profile per cluster manager, and return their paths.

    Args:
        directory: The output directory. An earlier bundle in it is replaced.
        with_reports: Include the packages that `validate` and `report` need in cluster deploy mode.
        packages_from: A `pip install --target` directory for another platform. Default: this environment.

    Raises:
        BadInput: If a dependency is not installed.
    """
    packages = required_packages(with_reports, [str(packages_from)] if packages_from else sys.path)
    directory = directory.absolute()
    directory.mkdir(parents=True, exist_ok=True)
    write_code(directory / CODE)
    _write_packages(directory / PACKAGES, packages)
    return [
        directory / CODE,
        directory / PACKAGES,
        *(write_profile(directory, name) for name in CLUSTER_MANAGERS),
    ]


def required_packages(with_reports: bool, search_path: list[str]) -> dict[str, Distribution]:
    """Return commitlake's transitive dependencies by name, except PySpark, which the cluster provides."""
    omitted = {"pyspark"} if with_reports else {"pyspark", *REPORT_PACKAGES}
    packages: dict[str, Distribution] = {}
    pending = _direct_requirements()
    while pending:
        requirement = Requirement(pending.pop())
        name = canonicalize_name(requirement.name)
        applies = requirement.marker is None or requirement.marker.evaluate({"extra": ""})
        if not applies or name in packages or name in omitted:
            continue
        package = next(iter(distributions(name=name, path=search_path)), None)
        if package is None or package.read_text("RECORD") is None:
            raise BadInput(
                f"Cannot bundle {name}: it is not installed, or its metadata does not list its files. Install it with pip.",
                code="PACKAGE_NOT_FOUND",
            )
        packages[name] = package
        pending += package.requires or []
    return dict(sorted(packages.items()))


def _direct_requirements() -> list[str]:
    if IS_CHECKOUT:  # An editable install's metadata lacks the dependencies added since it was installed.
        project = tomllib.loads((HOME / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        return list(project["dependencies"])
    return list(requires("commitlake") or [])


def write_code(path: Path) -> None:
    """Zip commitlake's code for `spark.submit.pyFiles`."""
    with (
        _atomic(path) as partial,
        zipfile.ZipFile(partial, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as archive,
    ):
        for directory, children, names in os.walk(PACKAGE, followlinks=True):
            children[:] = sorted(set(children) - {"__pycache__", "sample"})
            for entry in (Path(directory), *(Path(directory, name) for name in sorted(names))):
                archive.write(entry, entry.relative_to(PACKAGE.parent))
        if not (PACKAGE / BUNDLED_JAR).exists() and (jar := log_store_jar()):
            archive.write(jar, f"commitlake/{BUNDLED_JAR}")


def write_profile(directory: Path, cluster_manager: str) -> Path:
    """Write the Spark properties file for one cluster manager: the shared cluster.conf plus that manager's settings.

    Paths become absolute, and comments are kept.
    """
    sections = []
    for source in (PROFILES / "cluster.conf", PROFILES / f"{cluster_manager}.conf"):
        settings = {
            name: directory.as_uri() + value.removeprefix("dist") if value.startswith("dist/") else value
            for name, value in resolve_paths(parse_profile(source)).items()
        }
        sections.append(rewrite_profile(source, settings))
    path = directory / f"{cluster_manager}.conf"
    path.write_text("\n".join(sections), encoding="utf-8")
    return path


def _write_packages(path: Path, packages: dict[str, Distribution]) -> None:
    records = "".join(package.read_text("RECORD") or "" for package in packages.values())
    digest, stamp = hashlib.sha256(records.encode()).hexdigest(), path.with_name(f".{path.name}.inputs")
    if path.exists() and stamp.exists() and stamp.read_text() == digest:
        return
    stamp.unlink(missing_ok=True)
    with (
        _atomic(path) as partial,
        tarfile.open(partial, "w:gz", compresslevel=1, dereference=True) as archive,
    ):
        for package in packages.values():
            for file in package.files or []:
                if not _OMITTED_FILES.search(str(file)):
                    archive.add(str(file.locate()), str(file))
    stamp.write_text(digest)


@contextmanager
def _atomic(path: Path) -> Iterator[Path]:
    """Yield a temporary path that replaces `path` on success, so that a concurrent submission never ships a partial file."""
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        yield partial
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
