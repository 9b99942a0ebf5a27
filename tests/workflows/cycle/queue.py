"""A queue service whose rounds a test starts, and listeners that record their calls."""

import json
import time
import uuid
from contextlib import contextmanager

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.workflows.cycle.arguments import CycleArguments
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile
from commitlake.pipelines.workflows.cycle.service import QueueService
from commitlake.pipelines.workflows.repeating.schedule import Schedule

LISTENERS = """
import json, time
from pathlib import Path
from commitlake import ConsumeStatus

HERE = Path({directory!r})

def listen(message, context):
    body = message.body.decode()
    with open(HERE / "calls", "a") as calls:
        calls.write(json.dumps([context.group, body]) + "\\n")
    while (HERE / f"hold-{{context.group}}").exists():
        time.sleep(0.05)
    if (HERE / f"break-{{context.group}}").exists():
        return "not a status"
    fails = body == f"fails in {{context.group}}" and not (HERE / "fixed").exists()
    return ConsumeStatus.RECONSUME_LATER if fails else ConsumeStatus.CONSUME_SUCCESS
"""


class Project:
    """A module of listeners and a consumers file. The files `hold-GROUP` and `break-GROUP` beside them affect a group."""

    def __init__(self, directory):
        self.directory, self.file = directory, directory / "consumers.toml"
        module = f"listeners_{uuid.uuid4().hex}"
        self.listener = f"{module}:listen"
        (directory / f"{module}.py").write_text(LISTENERS.format(directory=str(directory)))
        (directory / "calls").touch()

    def with_groups(self, **groups):
        tables = (
            f"[groups.{group}]\n"
            + "".join(
                f"{key} = {json.dumps(value)}\n"
                for key, value in ({"topic": "T", "listener": self.listener} | options).items()
            )
            for group, options in groups.items()
        )
        self.file.write_text("".join(tables))
        return self

    def calls(self, group):
        lines = (self.directory / "calls").read_text().split("\n")[:-1]
        return [body for called, body in map(json.loads, lines) if called == group]


class Service:
    def __init__(self, job):
        self.job, self.total, self.failure = job, None, None

    def round(self):
        self._add(self.job.run_round())

    def settle(self):
        """Run rounds until one finds the service idle, and starts no step."""
        while True:
            while not self.job.is_idle():
                time.sleep(0.01)
            self.round()
            if not self.job._steps.uncollected:
                return

    def finish(self):
        self._add(self.job.finish())
        return self.total

    def _add(self, outcome):
        self.total = outcome.result if self.total is None else self.total.followed_by(outcome.result)
        self.failure = outcome.failure


@contextmanager
def running(store, project, every=1, **options):
    run = Run("run_cycle", store.uri)
    with run.at_end:
        job = QueueService(
            run, Schedule(every), CycleArguments(**options), project and ConsumersFile.read(str(project.file))
        )
        with job.running():
            yield Service(job)
