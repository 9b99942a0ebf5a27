"""Fixtures for interrupting puts."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest

from commitlake.pipelines.messaging.produce import counted_input
from commitlake.pipelines.messaging.produce.put import Put

CrashAfter = Callable[[int], AbstractContextManager[None]]


@pytest.fixture
def crash_after(monkeypatch: pytest.MonkeyPatch) -> CrashAfter:
    """Make puts append one file at a time. `with crash_after(n):` expects a put that fails after n appends."""
    monkeypatch.setattr(counted_input, "APPEND_BYTES", 1)
    monkeypatch.setattr(counted_input, "MAX_APPENDS_PER_FILE", 2**40)
    plan = Put.plan

    @contextmanager
    def crashing(appends: int) -> Iterator[None]:
        allowed = iter(range(appends))

        def plan_or_crash(*arguments: Any, **options: Any) -> Any:
            if next(allowed, None) is None:
                raise RuntimeError("simulated crash")
            return plan(*arguments, **options)

        with monkeypatch.context() as patch:
            patch.setattr(Put, "plan", plan_or_crash)
            with pytest.raises(Exception, match="simulated crash"):
                yield

    return crashing
