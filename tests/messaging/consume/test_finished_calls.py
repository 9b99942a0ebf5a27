"""The rows that describe the failed messages of a series of calls."""

import numpy as np
import pyarrow as pa
import pytest

from commitlake.pipelines.engine.plugins.journal import REPORTED, CallResults
from commitlake.pipelines.messaging.consume.listeners.calls import ListenerOutcome
from commitlake.pipelines.messaging.consume.listeners.finished_calls import FinishedCalls
from commitlake.pipelines.messaging.consume.listeners.plan import CallPlan, MessageSource
from commitlake.pipelines.messaging.consume.options import CallOptions

pytestmark = pytest.mark.quick

KEYS = {
    "UNIQ_KEY\x01a\x02": "a",
    "UNIQ_KEY\x01a\x02UNIQ_KEY\x01é\x01b": "é\x01b",
    "UNIQ_KEY\x01c\x02UNIQ_KEY\x01\x02": "c",
    "XUNIQ_KEY\x01d\x02V\x01UNIQ_KEY\x01e\x02": None,
    "": None,
}


def failures(options: CallOptions, *outcomes: ListenerOutcome) -> pa.Table:
    """Describe the calls for five messages of one queue, of which the second has failed twice before."""
    numbers = np.arange(len(KEYS))
    columns = dict.fromkeys(("queue_offset", "physical_offset", "segment", "size_bytes"), numbers)
    zeros = dict.fromkeys(("queue", "reconsume_times"), np.zeros(len(KEYS), np.int32))
    batch = pa.record_batch({**columns, **zeros, "stored_properties": [*KEYS]})
    source = MessageSource("g", [("T", 0)], tries={0: {1: 2}})
    plan, calls = CallPlan.of(source, options, batch, numbers, options.batch_size), len(outcomes)
    results = CallResults(
        np.full(calls, REPORTED),
        dict(enumerate(outcomes)),
        np.zeros(calls, np.float32),
        np.zeros(calls, np.int64),
    )
    return FinishedCalls.of(plan, results, np.ones(calls, bool)).outcome.failed


def test_calls_that_share_an_outcome_keep_their_own_keys() -> None:
    failed = failures(CallOptions(), *[ListenerOutcome(-1, 0, "FAILED", "down")] * 5)
    assert failed["unique_key"].to_pylist() == [*KEYS.values()]
    assert failed["reconsume_times"].to_pylist() == [0, 2, 0, 0, 0]


def test_only_unacknowledged_messages_fail_and_the_first_has_the_traceback() -> None:
    outcomes = ListenerOutcome(0, 4, "FAILED", "a", "frames"), ListenerOutcome(0, 0, "FAILED", "b")
    failed = failures(CallOptions(batch_size=3), *outcomes)
    assert failed.select(["queue_offset", "delay_level", "error", "traceback"]).to_pydict() == {
        "queue_offset": [1, 2, 4],
        "delay_level": [4, 4, 0],
        "error": ["a", "a", "b"],
        "traceback": ["frames", None, None],
    }


def test_orderly_call_fails_as_a_whole_and_blocks_until_it_is_out_of_retries() -> None:
    options = CallOptions(batch_size=5, orderly=True, max_reconsume_times=2)
    failed = failures(options, ListenerOutcome(2, 0, "FAILED", "a"))
    assert failed["is_suspended"].to_pylist() == [True, False, True, True, True]
