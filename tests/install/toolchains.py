"""Find a Python or Java version on this machine, or install it from conda-forge."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "commitlake", "test-toolchains")


def find_python(version: str) -> Path:
    name = f"python{version}"
    candidates = [sys.executable, shutil.which(name), *Path.home().glob(f".pyenv/versions/*/bin/{name}")]
    return _find(candidates, f"Python {version}.") or _install("python", version) / "bin" / name


def find_java_home(version: str) -> Path:
    homes = [value for name, value in os.environ.items() if name.startswith("JAVA_HOME")]
    candidates = [Path(home, "bin", "java") for home in (*homes, *Path("/usr/lib/jvm").glob("*"))]
    java = _find(candidates, f"openjdk {version}") or _install("openjdk", version) / "bin" / "java"
    return java.resolve().parents[1]


def _find(candidates: Iterable[Path | str | None], version_prefix: str) -> Path | None:
    for candidate in filter(shutil.which, filter(None, candidates)):
        if subprocess.run([candidate, "--version"], capture_output=True, text=True).stdout.startswith(
            version_prefix
        ):
            return Path(candidate)
    return None


def _install(package: str, version: str) -> Path:
    prefix = CACHE / f"{package}-{version}"
    if not (prefix / ".complete").exists():
        conda = shutil.which("micromamba") or shutil.which("conda")
        assert conda, f"{package} {version} was not found; install it, or install micromamba"
        shutil.rmtree(prefix, ignore_errors=True)
        channel = ["--override-channels", "-c", "conda-forge"]
        subprocess.run([conda, "create", "-qy", "-p", prefix, *channel, f"{package}={version}"], check=True)
        (prefix / ".complete").touch()
    return prefix
