"""Repeat `materialize` in a long-running job, in which a failing target or catalog does not stop the others."""

from collections.abc import Sequence
from functools import partial
from typing import Any

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake import operation
from commitlake.pipelines.lake.catalog import LakeCatalog
from commitlake.pipelines.lake.feeds.operation import materialize_feed
from commitlake.pipelines.lake.names import keeping_names
from commitlake.pipelines.lake.targets.result import FailureWarnings, MaterializeResult, closing_error
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.topics.planning import RefreshRequest
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.backoff import Backoff
from commitlake.pipelines.workflows.materialize import materialize
from commitlake.pipelines.workflows.repeating.runner import RepeatingJob, Round
from commitlake.pipelines.workflows.repeating.schedule import Schedule


class MaterializeRounds(RepeatingJob[MaterializeResult]):
    """Repeats `materialize`. Only the first round applies these arguments."""

    def __init__(
        self,
        context: JobContext,
        schedule: Schedule,
        topic: str | Sequence[str] | None = None,
        *,
        to: str | None = None,
        database: str | None = None,
        **options: Any,
    ) -> None:
        topics = [topic] if isinstance(topic, str) else topic or None
        self._context, self._topics, self._to, self._options = context, topics, to, options
        if options.get("unregister"):
            raise BadInput("--unregister takes only --to.", code="CONFLICTING_OPTIONS")
        assert schedule.every is not None
        self._spacing = RewriteSpacing(context, schedule.every)
        self._backoff, self._failures = Backoff(context), FailureWarnings()
        self._catalog = None if database is None else LakeCatalog(context, database)
        if database is not None:
            operation.expect_feed(context, to, options.get("changes"))
        # With nothing to check or change, even the first refresh is spaced, as a scheduler's runs with --for 0 need.
        is_given = (each is not None and each is not False for each in (topics, to, *options.values()))
        self._has_options = any(is_given) or False in map(options.get, ("deletion_vectors", "omit_bodies"))

    def run_round(self) -> Round[MaterializeResult]:
        """Reload the store's settings, refresh the targets and name their new tables."""
        context = self._context
        context.store.read_settings_again()
        result = self._refresh()
        self._failures.warn_of_new(context, result)
        if self._catalog is not None:
            self._backoff.attempt(
                "catalog", partial(operation.register_feeds, context, self._catalog, self._to)
            )
            for error in self._backoff.errors.values():
                context.warn_once(str(error))
        failure = closing_error(result) if result.errors else self._backoff.errors.get("catalog")
        return Round(result, failure, is_reported=True)

    def _refresh(self) -> MaterializeResult:
        context, to, spacing = self._context, self._to, self._spacing
        if self._has_options:
            self._has_options = False
            return materialize(context, self._topics, to=to, **self._options)
        if to is None:
            return operation.refresh_registered(context, self._topics[0] if self._topics else None, spacing)
        if operation.is_feed_location(context, to):
            with keeping_names(context, to):
                return materialize_feed(context, to, spacing=spacing)
        return operation.materialize_topic(context, to, RefreshRequest(spacing=spacing))
