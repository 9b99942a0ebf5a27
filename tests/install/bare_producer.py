"""Send through an installed gateway from an environment that has only commitlake's own wheel, and no Java."""

import subprocess
import sys
from pathlib import Path

from tests.brokers.gateway.serving import KEYS, GatewayProcess, environment_with
from tests.install.conftest import UV
from tests.messaging.inbox.drains import waiting_rows

APPLICATION = """
import sys
from importlib.metadata import distributions
import commitlake

assert [each.name for each in distributions()] == ["commitlake"]
producer = commitlake.Producer(sys.argv[1])
producer.cancel("T", producer.send("T", "timed", delay="1h", sharding_key="k"))
producer.send_batch([{"topic": "T", "body": "a"}, {"topic": "T", "body": "b"}])
"""


def send_without_dependencies(wheel: Path, command: Path, directory: Path) -> None:
    python = directory / "bare" / "bin" / "python"
    subprocess.run([UV, "venv", "--python", sys.executable, directory / "bare"], check=True)
    subprocess.run([UV, "pip", "install", "--python", python, "--no-deps", wheel], check=True)
    keys = {name: text for name, text in environment_with(KEYS).items() if name.startswith("ROCKETMQ_")}
    with GatewayProcess(directory / "inbox", keys=KEYS, command=[command]) as gateway:
        application = [python, "-c", APPLICATION, f"rocketmq://{gateway.address}"]
        subprocess.run(application, cwd=directory, env=keys | {"PATH": str(python.parent)}, check=True)
    assert len(waiting_rows(directory / "inbox")) == 4
