"""`commitlake.Runner`: keep an operation running, as the option `--every` does."""

from collections.abc import Callable, Mapping
from typing import Any

from commitlake.api.method import call_instead
from commitlake.api.run import LibraryRun
from commitlake.pipelines.engine.runtime.temporary_files import protect_temporary_files
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.options import expect_number
from commitlake.pipelines.monitoring.metrics.server import LOOPBACK
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.workflows.cycle.arguments import CycleArguments
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile
from commitlake.pipelines.workflows.cycle.consuming import ConsumerRounds
from commitlake.pipelines.workflows.cycle.service import QueueService
from commitlake.pipelines.workflows.repeating.importing import ImportRounds
from commitlake.pipelines.workflows.repeating.materializing import MaterializeRounds
from commitlake.pipelines.workflows.repeating.remote import SyncRounds, archive_rounds, publish_rounds
from commitlake.pipelines.workflows.repeating.replicating import ReplicationRounds
from commitlake.pipelines.workflows.repeating.runner import RepeatingJob, result_or_raise, run_rounds
from commitlake.pipelines.workflows.repeating.schedule import Schedule


def _queue_service(
    context: LibraryRun,
    schedule: Schedule,
    messages: Any = None,
    *,
    consumers: str | None = None,
    **options: Any,
) -> QueueService:
    file = None if consumers is None else ConsumersFile.read(consumers)
    return QueueService(context, schedule, CycleArguments(messages=messages, **options), file)


def _consumer_rounds(context: LibraryRun, schedule: Schedule, **arguments: Any) -> ConsumerRounds:
    return ConsumerRounds(context, schedule, ConsumerArguments(**arguments))


# By the name of a method. Each takes the context, the schedule and the method's arguments.
_JOBS: Mapping[str, Callable[..., RepeatingJob[Any]]] = {
    "run_cycle": _queue_service,
    "consume": _consumer_rounds,
    "replicate": ReplicationRounds,
    "sync": SyncRounds,
    "archive": archive_rounds,
    "publish": publish_rounds,
    "materialize": MaterializeRounds,
    "import_store": ImportRounds,
}


class Runner:
    """Keeps one operation running in the current Spark session, as the option `--every` does.

    Args:
        every: The seconds from the start of one round to the next.
        for_seconds: Start no new round after this time. Default: run until `stop` or SIGTERM.
        metrics_port: Serve Prometheus metrics on this port.
        metrics_host: The address to serve metrics on. There is no authentication.
    """

    def __init__(
        self,
        every: float,
        *,
        for_seconds: float | None = None,
        metrics_port: int | None = None,
        metrics_host: str = LOOPBACK,
    ) -> None:
        expect_number("`every`", every or 0, 0.1)
        expect_number("`for_seconds`", for_seconds, 0.0)
        expect_number("`metrics_port`", metrics_port, 0, 65535)
        self._schedule, self._metrics = Schedule(every, for_seconds), (metrics_port, metrics_host)

    def run[Result: OperationResult](
        self, method: Callable[..., Result], /, *args: Any, **kwargs: Any
    ) -> Result:
        """Repeat a method of a `Store` with these arguments, and return the combined result of its rounds.

        The call blocks until the runner stops. If it is made on the main thread, SIGTERM stops the runner.

        Args:
            method: One of `store.run_cycle`, `consume`, `replicate`, `sync`, `archive`, `publish`, `materialize`
                and `import_store`.

        Raises:
            BadInput: If the method cannot be repeated, or its arguments are invalid.
            PartialFailureError: If the last round has failed. Its `result` has the counts of all rounds.
        """
        name: str = getattr(method, "__name__", "")
        if name not in _JOBS or not hasattr(method, "__self__"):
            raise BadInput(
                f"A runner cannot repeat {name or method!r}; expected one of these methods of a Store, without calling "
                f"it: {', '.join(_JOBS)}.",
                code="INVALID_OPTION",
            )

        def repeated(context: LibraryRun, *arguments: Any, **options: Any) -> Any:
            protect_temporary_files(context.spark)  # the session may be the caller's own
            job = _JOBS[name](context, self._schedule, *arguments, **options)
            return result_or_raise(*run_rounds(context, job, self._schedule, *self._metrics))

        result: Result = call_instead(method, repeated, args, kwargs)
        return result

    def stop(self) -> None:
        """Let `run` return once the work in progress is committed. Any thread or signal handler may call this.

        A runner stays stopped, so create a new one to run again.
        """
        self._schedule.stop()
