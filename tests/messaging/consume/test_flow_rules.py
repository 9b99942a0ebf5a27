"""The decisions of flow control, without Spark and with a fake clock."""

import math
import pickle
import random
import subprocess
import sys
import time
from bisect import bisect_left
from datetime import UTC, datetime, timedelta

import pytest

from commitlake import BadInput, RetryLater
from commitlake.pipelines.engine.plugins import rate_limit
from commitlake.pipelines.engine.plugins.call_runner import CallSeries
from commitlake.pipelines.engine.plugins.isolation import IsolatedCode, stop_idle_processes
from commitlake.pipelines.engine.plugins.journal import NOT_CALLED
from commitlake.pipelines.engine.plugins.rate_limit import RateLimit, admit, gap_seconds
from commitlake.pipelines.messaging.consume import flow, status
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.workflows.cycle.consumers_file import ConsumersFile

pytestmark = pytest.mark.quick


def bind(function, runner):
    return lambda number: runner.invoke(function, number)


def admit_two(number):
    return 0 if number < 2 else 3_600


def start_times(rate, batch_size, seconds, idle_seconds=0.0):
    """Simulate a backlog whose caller oversleeps by up to 2 ms, and is idle after every 500 calls."""
    chance, now, next_at, starts = random.Random(1), 0.0, -math.inf, []
    while now < seconds:
        wait, next_at = admit(next_at, now, gap_seconds(batch_size, rate))
        if wait:
            now += wait + chance.uniform(0, 0.002)
        else:
            starts.append(now)
            now += idle_seconds * (len(starts) % 500 == 0)
    return starts


@pytest.mark.parametrize("idle_seconds", [0, 7])
@pytest.mark.parametrize(("rate", "batch_size"), [(1, 1), (5, 1), (50, 1), (50, 5), (1_000, 1), (1_000, 100)])
def test_no_second_exceeds_the_rate_by_a_tenth(rate, batch_size, idle_seconds):
    starts = start_times(rate, batch_size, 30, idle_seconds)
    busiest = max(bisect_left(starts, start + 1) - index for index, start in enumerate(starts))
    assert busiest * batch_size <= 1.1 * rate


@pytest.mark.parametrize(("rate", "batch_size"), [(0.5, 1), (50, 1), (50, 5), (2_000, 1)])
def test_backlog_nearly_reaches_the_rate(rate, batch_size):
    assert 0.97 <= len(start_times(rate, batch_size, 40)) * batch_size / 40 / rate <= 1


def test_limits_with_one_file_share_their_rate(tmp_path, monkeypatch):
    one, other = (RateLimit(1, str(tmp_path / "rate"), is_file=True) for _ in range(2))
    monkeypatch.setattr(rate_limit, "monotonic", lambda: 100.0)
    assert (one.try_start(1), round(other.try_start(1), 2)) == (0, 1.01)
    monkeypatch.setattr(rate_limit, "monotonic", lambda: 101.1)
    assert (other.try_start(1), one.try_start(1) > 0) == (0, True)


def test_gap_of_a_short_task_does_not_delay_the_next_batch(monkeypatch):
    monkeypatch.setattr(rate_limit, "monotonic", lambda: 100.0)
    _, short = flow.task_limits(50, [19_999, 1])
    assert (short.try_start(1), round(short.try_start(1))) == (0, 408)
    for limit in flow.task_limits(50, [100, 100]):
        assert (limit.try_start(1), round(limit.try_start(1), 2)) == (0, 0.03)
    assert len(rate_limit._NEXT_AT) == 1


@pytest.mark.parametrize("threads", [1, 3])
def test_call_that_waits_for_its_rate_starts_only_when_admitted_and_can_be_stopped(threads):
    code = IsolatedCode.of("function", abs)
    try:
        results = code.run(CallSeries(bind, range(4), threads, None, time.monotonic() + 0.5, 2, admit_two))
    finally:
        stop_idle_processes()
    assert results.states.tolist() == [0, 1, NOT_CALLED, NOT_CALLED]


def test_head_start_begins_when_the_hold_ends_and_runs_out(monkeypatch):
    state, held_ms, seen = flow.Flow(), {("T", 0): 5_000}, []
    for now, until_ms in ((0, 5_000), (100, None), (129, None), (131, None)):
        monkeypatch.setattr(flow.time, "monotonic", lambda now=now: now)
        state.note_holds(held_ms, until_ms)
        seen.append(state.held_last)
    assert seen == [{}, held_ms, held_ms, {}]


@pytest.mark.parametrize(
    ("delay", "delay_ms"),
    [
        ("30s", 30_000),
        ("120", 120_000),
        (1.5, 1_500),
        (timedelta(minutes=2), 120_000),
        (-3, 1),
        ("9d", 86_400_000),
        (" 120 ", 120_000),
        (None, 10_000),
        ("", 10_000),
    ],
)
def test_retry_later_takes_any_form_of_delay(delay, delay_ms):
    assert pickle.loads(pickle.dumps(RetryLater(delay))).delay_ms == delay_ms


@pytest.fixture
def far_from_utc():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("date", "delay_ms"),
    [
        ("Sat, 06 Nov 2027 08:49:37 GMT", 120_000),
        ("Saturday, 06-Nov-27 08:49:37 GMT", 120_000),
        ("Sat Nov  6 08:49:37 2027", 120_000),
        (" Sat, 06 Nov 2027 08:49:37 GMT ", 120_000),
        ("Sat, 06 Nov 2027 09:49:37 +0100", 120_000),
        ("Sat, 06 Nov 2027 08:49:37 -0000", 120_000),
        ("Thu, 01 Jan 1970 00:00:00 GMT", 1),
    ],
)
def test_retry_later_takes_the_date_of_a_retry_after_header(date, delay_ms, monkeypatch, far_from_utc):
    now = datetime(2027, 11, 6, 8, 47, 37, tzinfo=UTC)
    monkeypatch.setattr(status, "system_time_ms", lambda: int(now.timestamp()) * 1_000)
    assert RetryLater(date).delay_ms == delay_ms


@pytest.mark.parametrize("delay", ["soon", "noon GMT", "Sat, 31 Nov 2027 08:49:37 GMT", [], math.nan])
def test_retry_later_refuses_other_values(delay):
    with pytest.raises(BadInput) as error:
        RetryLater(delay)
    assert error.value.code == "INVALID_DURATION"


def test_retry_later_needs_no_pyspark():
    code = "import sys, commitlake; commitlake.RetryLater('1s'); sys.exit('pyspark' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"max_rate": 0}, "INVALID_OPTION"),
        ({"max_rate": math.nan}, "INVALID_OPTION"),
        ({"max_rate": "50"}, "INVALID_OPTION"),
        ({"max_rate": 50, "batch_size": 6}, "CONFLICTING_OPTIONS"),
        ({"max_rate": 50, "model": "broadcasting"}, "CONFLICTING_OPTIONS"),
        ({"retry_delays": []}, "INVALID_OPTION"),
        ({"retry_delays": ["2000d"]}, "INVALID_OPTION"),
        ({"retry_delays": [60]}, "INVALID_DURATION"),
        ({"retry_delays": "1m", "orderly": True}, "CONFLICTING_OPTIONS"),
        ({"retry_delays": "1m", "model": "broadcasting"}, "CONFLICTING_OPTIONS"),
    ],
)
def test_invalid_options_are_refused(options, code):
    arguments = ConsumerArguments(group="g", listener="m:f", **options)

    def validate():
        arguments.call_options(SubscriptionGroupConfig("g"))
        arguments.expect_no_conflict()

    with pytest.raises(BadInput) as error:
        validate()
    assert error.value.code == code


def test_consumers_file_has_the_rate_and_the_delays(tmp_path):
    table = '[[groups.g]]\nlistener = "m:f"\ntopic = "{}"\nmax_rate = 50\nretry_delays = ["1m", "5m"]\n'
    (file := tmp_path / "consumers.toml").write_text(table.format("A"))
    options = ConsumersFile.read(str(file)).consumers[0].call_options(SubscriptionGroupConfig("g"))
    assert (options.max_rate, options.retry_delays_ms) == (50, (60_000, 300_000))
    file.write_text(table.format("A") + table.format("B"))
    with pytest.raises(BadInput) as error:
        ConsumersFile.read(str(file))
    assert error.value.code == "INVALID_CONSUMERS_FILE"
