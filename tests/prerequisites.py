"""Install a server or tool when a test first needs it, so that a run downloads only what its tests use.

A JDK and Linux cannot be installed that way, so a test that lacks one is skipped.
"""

import fcntl
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from commitlake.pipelines.engine.runtime.log_store_jar import find_javac
from tests.paths import PROJECT

SETUP = (PROJECT / ".setup").resolve()
# Each script in scripts/ is idempotent, and returns at once if it has nothing to install.
INSTALLERS = {
    "airflow": "setup_airflow.sh",
    "airflow-oldest": "setup_airflow.sh oldest",
    "broker": "test_jars.sh broker tests/brokers/import_store/pom.xml",
    "canal": "test_jars.sh canal tests/databases/canal/pom.xml",
    "canal-producer": "test_jars.sh canal-producer tests/databases/canal-producer/pom.xml",
    "chromium": "browser.sh",
    "cluster4": "test_jars.sh cluster4 tests/brokers/remoting/cluster4/pom.xml",
    "cluster48": "test_jars.sh cluster48 tests/brokers/remoting/cluster48/pom.xml",
    "cluster5": "test_jars.sh cluster5 tests/brokers/remoting/cluster5/pom.xml",
    "debezium": "test_jars.sh debezium tests/databases/debezium/pom.xml",
    "go-client": "gateway_clients.sh go",
    "hdfs": "test_jars.sh hdfs tests/scenarios/pom.xml",
    "kafka": "test_jars.sh kafka benchmarks/peer/kafka/pom.xml",
    "minio": "minio.sh",
    "mysql": "databases.sh mysql",
    "package": "package.sh",
    "paimon": "test_jars.sh paimon benchmarks/peer/paimon/pom.xml",
    "postgres": "databases.sh postgres",
    "promtool": "promtool.sh",
    "python-client": "gateway_clients.sh python",
    "rocketmq": "test_jars.sh rocketmq tests/brokers/export_store/pom.xml",
}
# Tests change HOME, PATH and proxies, which the installers need.
_ENVIRONMENT = dict(os.environ)
_HAS_JDK, _NO_JDK = find_javac() is not None, "needs a JDK, to compile Java sources"

needs_jdk = pytest.mark.skipif(not _HAS_JDK, reason=_NO_JDK)
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


def require_jdk() -> None:
    """Like `needs_jdk`, for fixtures and the functions that they call."""
    if not _HAS_JDK:
        pytest.skip(_NO_JDK)


@cache
def install(name: str) -> None:
    """Run an installer, once per process. Installers run one at a time, because apt and Maven have shared state."""
    script, *arguments = INSTALLERS[name].split()
    # Java programs of the tests start these servers, and S3 needs commitlake's LogStore.
    if script in ("test_jars.sh", "minio.sh"):
        require_jdk()
    SETUP.mkdir(exist_ok=True)
    with (SETUP / "prerequisites.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        run = subprocess.run(
            [PROJECT / "scripts" / script, *arguments],
            cwd=PROJECT,
            env=_ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
    if run.returncode:
        raise RuntimeError(f"`scripts/{INSTALLERS[name]}` failed:\n{run.stdout[-3000:]}{run.stderr[-3000:]}")


def installed(name: str) -> Path:
    """Return the directory of a server or of its jars, after installing it if necessary."""
    install(name)
    return SETUP / name


def airflow_python(*, oldest: bool = False) -> Path:
    """Return the Python of an Airflow environment. An existing one may be in use, so only `make` rebuilds it."""
    name, folder = ("airflow-oldest", "oldest") if oldest else ("airflow", "venv")
    python = PROJECT / ".airflow" / folder / "bin" / "python"
    if not (python.exists() and (SETUP / name).exists()):  # the stamp of a complete installation
        install(name)
    return python
