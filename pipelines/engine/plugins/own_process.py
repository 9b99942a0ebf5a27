"""Start a new Python for user code, with the interpreter, environment and modules that a local Spark worker would have."""

import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.plugins import child
from commitlake.pipelines.engine.plugins.channel import Channel
from commitlake.pipelines.engine.plugins.names import added_search_path
from commitlake.pipelines.engine.spark_internals.sessions import worker_environment
from commitlake.pipelines.errors import StoreError

_STDERR = 2


@dataclass(frozen=True)
class Interpreter:
    """How to start a child process. It is not forked, because the driver has threads."""

    python: str
    environment: Mapping[str, str]

    @classmethod
    def of(cls, spark: SparkSession) -> Interpreter:
        # Not `os.environ`, which the modules that the driver has imported may have changed.
        environment = worker_environment(spark)
        path = [*added_search_path(), *environment.get("PYTHONPATH", "").split(os.pathsep)]
        environment["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, path)))
        python = spark.conf.get("spark.pyspark.python", None) or spark.sparkContext.pythonExec
        return cls(python, environment | {"PYTHONUNBUFFERED": "YES"})

    def start(self, child_end: Channel, own_end: Channel) -> subprocess.Popen[bytes]:
        """Start a process that runs `child.serve`. It prints to stderr, because stdout is reserved for results."""
        command = [
            self.python,
            "-P",
            "-c",
            f"from {child.__name__} import main; main()",
            str(child_end.fileno()),
        ]
        try:
            return subprocess.Popen(
                command,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=_STDERR,
                stderr=_STDERR,  # also if it is not inheritable, because it replaces a closed one
                pass_fds=[child_end.fileno()],
                process_group=0,
            )
        except OSError as failure:
            raise StoreError(
                f"Cannot start {self.python} ({failure}). Check spark.pyspark.python.",
                code="USER_CODE_FAILED_ON_WORKER",
            ) from failure
