"""`run_cycle` and `consume` on a single-node YARN whose containers have only Java, Spark and a bare Python."""

import json
import os
import shutil
import subprocess
import sys
import time
import venv
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyspark
import pytest

from commitlake.pipelines.engine.runtime.bundle import PACKAGES
from commitlake.pipelines.engine.runtime.maven import Artifact, fetch_jars
from commitlake.pipelines.engine.runtime.profiles import parse_profile
from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import PROJECT, run_job, write_jsonl
from tests.prerequisites import installed

SPARK_JARS = Path(pyspark.__file__).parent / "jars"
# The resource manager needs these for its certificate authority and web service, but Hadoop's client jars omit them.
SERVER_LIBRARIES = [
    *(Artifact("org.bouncycastle", f"{name}-jdk18on", "1.78.1") for name in ("bcprov", "bcpkix", "bcutil")),
    Artifact("javax.xml.bind", "jaxb-api", "2.2.11"),
    Artifact("javax.activation", "activation", "1.1.1"),
]
START_TIMEOUT_SECONDS = 120
SMALL_CLUSTER = (
    parse_profile(PROJECT / "spark-conf" / "small.conf")
    | {
        "spark.driver.memory": "1g",
        "spark.executor.memory": "1g",
        "spark.executor.cores": "2",
        "spark.executor.instances": "1",
        "spark.executorEnv.PYTHONPATH": "packages",  # This machine's site-packages would hide a missing dependency.
        "spark.ui.enabled": "false",
        "spark.yarn.maxAppAttempts": "1",
        "spark.yarn.jars": f"local:{SPARK_JARS}/*",
    }
)
LISTENER = """
import sys
from commitlake import ConsumeStatus

def listen(message):
    with open({calls!r}, "a") as calls:
        calls.write(f"{{message.body.decode()}} {{sys.prefix}}\\n")
    return ConsumeStatus.RECONSUME_LATER if message.body == b"7" else ConsumeStatus.CONSUME_SUCCESS
"""

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@dataclass(frozen=True)
class YarnCluster:
    directory: Path
    env: dict[str, str]

    def submit(self, profile: str, *arguments: object) -> dict[str, Any]:
        """Run `commitlake submit` with a profile, and return the job's result."""
        result = self.directory / "result.json"
        result.unlink(missing_ok=True)
        settings = SMALL_CLUSTER | {
            "spark.yarn.stagingDir": self.directory.as_uri(),
            "spark.yarn.appMasterEnv.PYSPARK_PYTHON": f"{self.directory}/bare/bin/python",
            "spark.executorEnv.PYSPARK_PYTHON": f"{self.directory}/bare/bin/python",
        }
        process = subprocess.run(
            [sys.executable, "-m", "commitlake", "submit", "--profile", profile,
             *(f"--conf={name}={value}" for name, value in settings.items()),
             *map(str, arguments), "--result-path", result.as_uri()],
            cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=600,
        )  # fmt: skip
        driver_logs = [
            path.read_text()[-2000:] for path in self.directory.glob("**/*logDir*/*/*_000001/stdout")
        ]
        assert process.returncode == 0, "\n".join([process.stdout, process.stderr[-4000:], *driver_logs])
        return json.loads(result.read_text())


@pytest.fixture(scope="module")
def yarn(tmp_path_factory: pytest.TempPathFactory) -> Iterator[YarnCluster]:
    directory = tmp_path_factory.mktemp("yarn")
    conf, log = directory / "conf", directory / "yarn.log"
    conf.mkdir()
    venv.create(directory / "bare", symlinks=True)
    java_home = os.environ.get("JAVA_HOME") or str(Path(shutil.which("java")).resolve().parents[1])
    # spark-submit would forward PYTHONPATH to the containers.
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {
        "JAVA_HOME": java_home,
        "HADOOP_CONF_DIR": str(conf),
        "SPARK_LOCAL_IP": "127.0.0.1",
    }
    classpath = ":".join(map(str, [installed("hdfs") / "*", SPARK_JARS / "*", *fetch_jars(SERVER_LIBRARIES)]))
    command = [
        f"{java_home}/bin/java", "-Xmx768m", "--add-opens=java.base/java.lang=ALL-UNNAMED", "-cp", classpath,
        Path(__file__).with_name("MiniYarn.java"), conf,
    ]  # fmt: skip
    # Leaving the block closes the cluster's stdin, which stops it and its containers.
    with (
        log.open("w") as output,
        subprocess.Popen(
            command, cwd=directory, env=env, stdin=subprocess.PIPE, stdout=output, stderr=output
        ) as process,
    ):
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not (conf / "yarn-site.xml").exists():
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.2)
        assert run_job(["package", "--to", str(directory / "dist")]).exit_status == 0
        yield YarnCluster(directory, env)


@pytest.fixture(scope="module")
def preinstalled(yarn: YarnCluster) -> list[str]:
    """The profile and options for nodes that already have the dependencies, which saves unpacking them per job."""
    packages = yarn.directory / "preinstalled"
    shutil.unpack_archive(yarn.directory / "dist" / PACKAGES, packages)
    profile = (yarn.directory / "dist" / "yarn.conf").read_text()
    (yarn.directory / "own.conf").write_text(profile.replace("\nspark.archives", "\n# spark.archives"))
    return [
        "own.conf",
        *(f"--conf=spark.{env}.PYTHONPATH={packages}" for env in ("executorEnv", "yarn.appMasterEnv")),
    ]


@pytest.fixture
def messages(tmp_path: Path) -> Path:
    return write_jsonl(tmp_path / "in.jsonl", [{"topic": "T", "body": str(number)} for number in range(100)])


def test_run_cycle_on_yarn(
    yarn: YarnCluster, preinstalled: list[str], store: StoreTables, messages: Path
) -> None:
    cycle = yarn.submit(
        *preinstalled, "--deploy-mode", "cluster", "run_cycle", "--store", store.uri, "--input", messages
    )
    assert (cycle["put_messages"]["appended"], cycle["dispatch"]["queue_entries"]) == (100, 100)


@pytest.mark.parametrize("mode", ["cluster", "client"])
def test_consume_on_yarn(
    yarn: YarnCluster, store: StoreTables, messages: Path, tmp_path: Path, mode: str
) -> None:
    assert run_job(["run_cycle", "--store", store.uri, "--input", str(messages)]).exit_status == 0
    listener, calls = tmp_path / "shipping.py", tmp_path / "calls"
    listener.write_text(LISTENER.format(calls=str(calls)))
    group = ("--group", "g", "--topic", "T", "--listener", "shipping:listen")
    consumed = yarn.submit(
        "dist/yarn.conf",
        "--deploy-mode",
        mode,
        "--py-files",
        listener,
        "consume",
        "--store",
        store.uri,
        *group,
    )
    assert (consumed["consumed"], consumed["sent_back"]) == (99, 1)
    assert sorted(calls.read_text().splitlines()) == sorted(
        f"{number} {yarn.directory}/bare" for number in range(100)
    )
