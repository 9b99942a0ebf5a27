"""The rounds of `archive`, `publish` and `sync`, which outlast an outage of their RocketMQ cluster."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from commitlake.pipelines.brokers.archive.operation import ArchiveResult, archive
from commitlake.pipelines.brokers.publish.operation import PublishResult, publish
from commitlake.pipelines.brokers.remoting.access import Endpoint
from commitlake.pipelines.brokers.remoting.errors import PartialFailureError, RemotingError
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.workflows.repeating.runner import RepeatingJob, Round
from commitlake.pipelines.workflows.repeating.schedule import Schedule
from commitlake.pipelines.workflows.sync.operation import SyncJob, SyncResult


class RemoteRounds[R: OperationResult](RepeatingJob[R]):
    """Calls `step` in each round."""

    def __init__(self, step: Callable[[], R]) -> None:
        self._step = step
        self._is_first = True

    def run_round(self) -> Round[R]:
        is_first, self._is_first = self._is_first, False
        try:
            return Round(self._step())
        except PartialFailureError as failure:
            return Round(failure.result, failure)
        except (RemotingError, BadInput) as outage:
            # A topic has no route while its brokers are down. In the first round, the options are the likelier cause.
            if is_first or not (
                isinstance(outage, RemotingError) or outage.code == "ROCKETMQ_TOPIC_NOT_FOUND"
            ):
                raise
            return Round(None, outage)


def archive_rounds(
    context: JobContext, schedule: Schedule, *arguments: Any, **options: Any
) -> RemoteRounds[ArchiveResult]:
    """Repeat `archive` with these arguments."""
    if options.get("recover") and schedule.every is not None:
        raise BadInput(
            "--recover would hide later outages; run it once, without --every.", code="CONFLICTING_OPTIONS"
        )
    return RemoteRounds(partial(archive, context, *arguments, **options))


def publish_rounds(
    context: JobContext, schedule: Schedule, *arguments: Any, **options: Any
) -> RemoteRounds[PublishResult]:
    """Repeat `publish` with these arguments."""
    return RemoteRounds(partial(publish, context, *arguments, **options))


class SyncRounds(RemoteRounds[SyncResult]):
    """Repeats `sync` with these arguments. Its slow steps continue during later rounds."""

    maintains = True

    def __init__(
        self,
        context: JobContext,
        schedule: Schedule,
        namesrv: str | Sequence[str] | Endpoint,
        topic: str | Sequence[str] = (),
        *,
        to: str,
        **options: Any,
    ) -> None:
        self._job, self._schedule = SyncJob(context, namesrv, to, topic, **options), schedule
        super().__init__(self._job.run_round)

    def running(self) -> AbstractContextManager[None]:
        return self._job.repeating(self._schedule.every, self._schedule.duration_seconds)

    def is_idle(self) -> bool:
        return self._job.is_idle()

    def finish(self) -> Round[SyncResult] | None:
        return self.run_round() if self._schedule.every is not None and self._job.await_steps() else None
