"""The arguments of `run_cycle`, which documents them, and the hash by which a standby recognizes the same work."""

import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pyspark.sql import DataFrame

from commitlake.pipelines.engine.spark_internals.process import boot_id
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.inbox.directory import create_inbox, inbox_path
from commitlake.pipelines.messaging.inputs.files import InputPaths
from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import RequestSource
from commitlake.pipelines.messaging.transaction.state_source import CHECK_TIMEOUT_SECONDS, Checkers


@dataclass(frozen=True, kw_only=True)
class CycleArguments:
    messages: DataFrame | InputPaths | None = None
    input_options: InputOptions | None = None
    batch_id: str | None = None
    on_bad: str = "reject"
    skip_change_commits: bool = False
    ends: RequestSource | None = None
    checker: Checkers | None = None
    outcomes: RequestSource | None = None
    producer_group: str | Sequence[str] | None = None
    check_timeout_seconds: float = CHECK_TIMEOUT_SECONDS
    until_quiet: bool = False
    force_clock: bool = False
    materialize: bool = False
    inbox: str | None = None
    maintain: bool = True
    grown_since: int | None = None

    @property
    def has_checks(self) -> bool:
        """Whether any argument asks for transaction checks, validly or not."""
        return self.checker is not None or self.outcomes is not None or self.producer_group is not None


def cycle_hash(cycle: CycleArguments, every: float | None) -> str:
    """Return a name that two services share only if their cycles are interchangeable; empty if that is unknown."""
    has_own_inputs = any(each is not None for each in (cycle.messages, cycle.ends, cycle.outcomes))
    checkers = cycle.checker if isinstance(cycle.checker, Mapping) else {None: cycle.checker}
    if every is None or has_own_inputs or not all(isinstance(each, str | None) for each in checkers.values()):
        return ""
    inbox = None
    if cycle.inbox is not None:
        try:
            create_inbox(path := inbox_path(cycle.inbox))
            # Not its path: containers can mount one directory at different paths, or different ones at the same.
            inbox = boot_id(), (status := os.stat(path)).st_dev, status.st_ino
        except OSError, StoreError:  # the first cycle reports it
            return ""
    work = (
        float(every),
        cycle.maintain,
        inbox,
        cycle.materialize,
        cycle.until_quiet,
        sorted(checkers.items()),
        cycle.producer_group,
    )
    return hashlib.sha256(repr(work).encode()).hexdigest()[:16]
