"""Identify the work of a service's cycles, so that a standby can leave it to an instance that does the same."""

import hashlib
import os
from collections.abc import Mapping

from commitlake.pipelines.engine.spark_internals.process import boot_id
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.inbox.directory import create_inbox, inbox_path
from commitlake.pipelines.workflows.cycle.rounds import Cycle


def cycle_hash(cycle: Cycle, every: float | None, maintain: bool) -> str:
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
        maintain,
        inbox,
        cycle.materialize,
        cycle.until_quiet,
        sorted(checkers.items()),
        cycle.producer_group,
    )
    return hashlib.sha256(repr(work).encode()).hexdigest()[:16]
