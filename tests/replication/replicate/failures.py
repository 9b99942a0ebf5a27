"""Failures during a failover."""

from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

from commitlake import Store
from commitlake.pipelines.replication.replicate import catch_up, old_master
from commitlake.pipelines.replication.replicate.operation import PromoteResult
from tests.conftest import JobRun
from tests.harness import StoreHarness


def unreadable_rest() -> AbstractContextManager[object]:
    """Let a promotion fence its old master, but fail to read the records that it lacks."""
    return patch.object(catch_up, "copy_master", side_effect=OSError("Input/output error"))


def unreachable_master() -> AbstractContextManager[object]:
    """Hide the other replicas from a promotion, as a network partition does. They stay usable for the test."""
    return patch.object(old_master, "open_replica", return_value=None)


def fail_over(slave: StoreHarness, now: int, *arguments: Any, exit_status: int = 0) -> JobRun:
    """Run `promote` while the master is unreachable, which leaves it unfenced."""
    with unreachable_master():
        return slave.job("promote", now, "--accept-loss", *arguments, exit_status=exit_status)


def fail_over_store(slave: Store, **options: Any) -> PromoteResult:
    """Like `fail_over`, through the Python API."""
    with unreachable_master():
        return slave.promote(accept_loss=True, **options)
