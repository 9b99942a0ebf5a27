"""Install commitlake into fresh environments, outside the checkout and with an empty jar cache."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import JAVA_OPTIONS, PROJECT, QUICK_START
from tests.install.toolchains import find_java_home, find_python

UV = Path(sys.executable).with_name("uv")


@dataclass(frozen=True)
class Engine:
    """The versions to test. `resolution` is uv's strategy for all other dependencies."""

    python: str
    java: str
    spark: str
    delta: str
    resolution: str


OLDEST = Engine(python="3.14", java="25", spark="4.2.0", delta="4.4.1", resolution="lowest-direct")
NEWEST = Engine(python="3.14", java="25", spark="4.3.0", delta="4.5.0", resolution="highest")


@dataclass(frozen=True)
class Installation:
    """A virtual environment with commitlake, and a user's project to run it in."""

    engine: Engine
    root: Path

    @property
    def project(self) -> Path:
        return self.root / "project"

    @property
    def package(self) -> Path:
        return self.root / "venv" / "lib" / f"python{self.engine.python}" / "site-packages" / "commitlake"

    @property
    def variables(self) -> dict[str, Path]:
        return {"JAVA_HOME": find_java_home(self.engine.java), "XDG_CACHE_HOME": self.root / "cache"}

    def install(self, *requirements: str) -> None:
        _run(UV, "pip", "install", "--python", "venv/bin/python", *requirements, cwd=self.root)

    def run(
        self, program: str, *arguments: object, cwd: Path | None = None, **variables: str
    ) -> list[dict[str, Any]]:
        """Run a program of the environment without activating it, and return the JSON lines it prints."""
        output = _run(
            self.root / "venv" / "bin" / program,
            *arguments,
            cwd=cwd or self.project,
            **self.variables,
            **variables,
        )
        return [json.loads(line) for line in output.splitlines() if line.startswith("{")]


@pytest.fixture(scope="session")
def oldest(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    """The oldest engine, installed from a git URL with no JDK available to the build."""
    root = tmp_path_factory.mktemp("oldest")
    source = copy_source(root)
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    for command in (("init",), ("add", "."), ("commit", "-m", "Snapshot")):
        _run("git", *identity, *command, cwd=source)
    return _install(OLDEST, root, f"git+{source.as_uri()}", JAVA_HOME=root, COMMITLAKE_JARS=root / "no-jars")


@pytest.fixture(scope="session")
def newest(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    """The newest engine, installed from a wheel that was built from the sdist."""
    root = tmp_path_factory.mktemp("newest")
    _run(UV, "build", "--python", sys.executable, "--out-dir", root / "dist", cwd=copy_source(root))
    (wheel,) = (root / "dist").glob("*.whl")
    return _install(NEWEST, root, str(wheel))


def copy_source(root: Path) -> Path:
    """Copy the working tree, including uncommitted changes."""
    source = root / "source"
    for name in _run(
        "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=PROJECT
    ).split("\0"):
        if name and (PROJECT / name).exists():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(PROJECT / name, source / name, follow_symlinks=False)
    return source


def _install(engine: Engine, root: Path, requirement: str, **variables: Path) -> Installation:
    # `lowest-direct` applies only to requirements on the command line.
    dependencies = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["dependencies"]
    _run(UV, "venv", "--python", find_python(engine.python), "venv", cwd=root)
    _run(
        UV, "pip", "install", "--python", "venv/bin/python", "--resolution", engine.resolution,
        "--config-settings-package", "pyspark:--build-option=--compression=stored",
        requirement, f"pyspark=={engine.spark}", f"delta-spark=={engine.delta}", *dependencies, cwd=root, **variables,
    )  # fmt: skip
    shutil.rmtree(root / "source")
    shutil.copytree(Path(__file__).parent / "project", root / "project")
    return Installation(engine, root)


def users_environment() -> dict[str, str]:
    of_checkout = ("PYTHON", "PYSPARK", "SPARK", "VIRTUAL_ENV", "COMMITLAKE_SPARK_CONF", "COMMITLAKE_JARS")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(of_checkout)}
    return inherited | {JAVA_OPTIONS: QUICK_START}


def _run(*command: object, cwd: Path, **variables: Path | str) -> str:
    process = subprocess.run(
        list(map(str, command)), cwd=cwd, env=users_environment() | variables, capture_output=True, text=True
    )
    assert process.returncode == 0, f"{process.stdout[-5000:]}\n{process.stderr[-8000:]}"
    return process.stdout
