"""Call the functions of a module in a new Python, as a consumer group does. That process imports this module too."""

import math
import os
import sys
from functools import partial
from importlib import import_module
from importlib.util import cache_from_source
from pathlib import Path

from commitlake.pipelines.engine.plugins.call_runner import CallSeries, CallTimeout
from commitlake.pipelines.engine.plugins.child import Load
from commitlake.pipelines.engine.plugins.supervisor import ChildProcess
from tests.paths import PROJECT


class OwnProcess(ChildProcess):
    """A process that has imported `source` as the module `app`."""

    def __init__(self, directory, source, limit_seconds=math.inf, **variables):
        from commitlake.pipelines.engine.plugins.own_process import Interpreter

        (directory / "app.py").write_text(source)
        Path(cache_from_source(directory / "app.py")).unlink(
            missing_ok=True
        )  # it may have the same size and second
        environment = os.environ | {"PYTHONPATH": f"{directory}{os.pathsep}{PROJECT}", "HERE": str(directory)}
        super().__init__(Interpreter(sys.executable, environment | variables).start, _ignore)
        self.load(Load(partial(import_module, "app"), limit_seconds, _ignore))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def call(self, name, count=1, threads=1):
        """Return the result of each call that was made, or the name of its exception."""
        return [*self.run(CallSeries(partial(_bind, name), range(count), threads)).reported.values()]


def _ignore(_):
    pass


def _bind(name, module, runner):
    def call(_):
        try:
            return str(runner.invoke(getattr(module, name)))
        except (Exception, CallTimeout) as failure:
            return type(failure).__name__

    return call
