"""The log names some failures of each kind, and an outage cannot flood it."""

from types import SimpleNamespace

import pyarrow as pa
import pytest

from commitlake.pipelines.messaging.consume.batch_outcome import FAILED
from commitlake.pipelines.messaging.consume.listeners import failure_log
from commitlake.pipelines.messaging.retry.send_back import DEAD_LETTER, RETRY

pytestmark = pytest.mark.quick


def test_retries_and_dead_letters_have_their_own_limits(monkeypatch):
    monkeypatch.setattr(failure_log, "WINDOW_SECONDS", 3_600)
    lines = []
    log = failure_log.FailureLog(SimpleNamespace(warn=lines.append, fixed_now_ms=None), "g")
    failure = {"reconsume_times": 1, "failed_ms": 0, "traceback": '  File "app.py", line 3\nKeyError: 1'}
    failed = [
        failure | {"source_offset": n, "unique_key": f"k{n}", "error": f"KeyError: {n}"} for n in range(100)
    ]
    for outcome in (RETRY, RETRY, DEAD_LETTER):
        outcomes = pa.table(
            {"source_offset": range(100), "outcome": [outcome] * 100, "delay_ms": [5_000] * 100}
        )
        log.sent_back(pa.Table.from_pylist(failed, FAILED), outcomes, 100)
    log.flush(is_last=True)
    counted = "1970-01-01", "attempt 2", "due in 5 s", "dead letter", "app.py", "294 more failures"
    assert [sum(text in line for line in lines) for text in counted] == [6, 6, 3, 3, 1, 1]
