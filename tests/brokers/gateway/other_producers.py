"""Run the programs in go/ and python/ with RocketMQ's real clients. They take the same commands as Producers.java."""

import sys
from pathlib import Path

from tests.brokers.gateway.java_producers import driven
from tests.brokers.gateway.serving import KEYS, environment_with
from tests.prerequisites import installed


def other_producers(language, directory, port):
    """Return a context manager for an object whose `do` sends a command. `language` is go or python."""
    directory.mkdir(exist_ok=True)
    folder = installed(f"{language}-client")
    environment = environment_with(KEYS) | {"HOME": str(directory), "NAMESRV_ADDR": f"127.0.0.1:{port}"}
    if language == "go":
        return driven([folder / "producers", str(port)], environment, directory, port)
    command = [sys.executable, Path(__file__).with_name("python") / "producers.py", str(port)]
    return driven(command, environment | {"PYTHONPATH": str(folder)}, directory, port)
