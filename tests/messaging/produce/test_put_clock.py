"""A put rejects a clock far ahead of the log, because store times never decrease."""

from collections.abc import Callable

import pytest

from commitlake.jobs.launch.run import Run
from tests.harness import START_MS, StoreHarness
from tests.stored import table_rows

DAY_MS = 86_400_000


@pytest.mark.slow
def test_future_clock_is_rejected_unless_forced(
    harness: Callable[..., StoreHarness],
) -> None:
    store = harness()
    row = {"topic": "New", "body": "b"}
    store.put(START_MS, {"topic": "T"})  # an empty log has no time to be ahead of
    source = store.input(row)
    rejected = store.job("put_messages", START_MS + DAY_MS + 1, "--input", source, exit_status=2)
    assert (
        f"--now is {START_MS + DAY_MS + 1}, 1 d ahead of the log's last message (stored at {START_MS})"
        in rejected.stderr
    )
    assert "expected at most 86400 seconds (clockAheadMaxSec)" in rejected.stderr
    cycle = store.job("run_cycle", START_MS + DAY_MS + 1, "--input", source, exit_status=2)
    assert "--force-clock" in cycle.stderr
    assert len(store.rows()) == 1
    assert "New" not in {
        topic.topic for topic in table_rows(store.store, "topics")
    }  # nothing at all was written
    assert store.put(START_MS + DAY_MS, row)["appended"] == 1
    forced = store.job("put_messages", START_MS + 3 * DAY_MS, "--input", source, "--force-clock").result
    assert forced["appended"] == 1
    assert store.put(START_MS, row)["appended"] == 1  # earlier than the log does no harm
    assert [row.store_timestamp - START_MS for row in store.rows()] == [0, DAY_MS, 3 * DAY_MS, 3 * DAY_MS]


@pytest.mark.slow
def test_clock_skew_limit_is_configurable_and_exempts_the_system_clock(
    harness: Callable[..., StoreHarness],
) -> None:
    strict = harness(clockAheadMaxSec="60")
    strict.put(START_MS, {"topic": "T"})
    strict.job(
        "put_messages", START_MS + 60_001, "--input", strict.input({"topic": "T", "body": "x"}), exit_status=2
    )
    plain = strict.input({"topic": "T", "body": "y"})
    by_machine = strict.commitlake("put_messages", "--store", strict.store.uri, "--input", plain, "--quiet")
    assert by_machine.result["appended"] == 1
    lenient = harness(clockAheadMaxSec="0")
    lenient.put(START_MS, {"topic": "T"})
    assert lenient.put(START_MS + 400 * DAY_MS, {"topic": "T"})["appended"] == 1


def test_clock_is_read_again_unless_it_is_fixed() -> None:
    run, fixed = Run("deliver", "store"), Run("deliver", "store", START_MS)
    first = run.now_ms
    while run.now_ms == first:
        pass
    assert (fixed.now_ms, fixed.now_ms) == (START_MS, START_MS)
