"""Consume options are validated, and default to the group's configuration."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume import run as consumer_run
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.options import CallOptions, RunLimits, StartOptions
from commitlake.pipelines.messaging.consume.tasks.task_delivery import speculation_warning
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig

pytestmark = pytest.mark.quick

PLAIN = SubscriptionGroupConfig("g")
CONFIGURED = SubscriptionGroupConfig(
    "g", consume_from_min_enable=False, consume_message_orderly=True, consume_timeout_minute=2
)


def start_options(
    group: SubscriptionGroupConfig, from_: str | None = None, timestamp_ms: int | None = None
) -> StartOptions:
    return ConsumerArguments(group="g", listener=print, from_=from_).start_options(group, timestamp_ms)


def call_options(group: SubscriptionGroupConfig, **given: Any) -> CallOptions:
    return ConsumerArguments(group="g", listener=print, **given).call_options(group)


@pytest.mark.parametrize(
    ("group", "given", "expected"),
    [
        (PLAIN, {}, (False, 900)),
        (CONFIGURED, {}, (True, 120)),
        (CONFIGURED, {"orderly": False, "consume_timeout": 0.5}, (False, 30)),
        (CONFIGURED, {"model": "broadcasting"}, (False, 120)),
    ],
)
def test_calls_default_to_the_group(
    group: SubscriptionGroupConfig, given: dict[str, Any], expected: Any
) -> None:
    options = call_options(group, **given)
    assert (options.orderly, options.timeout_seconds) == expected


def test_start_defaults_to_the_group() -> None:
    assert [start_options(group).from_ for group in (PLAIN, CONFIGURED)] == ["first", "last"]
    assert start_options(CONFIGURED, "timestamp", 1).from_ == "timestamp"


@pytest.mark.parametrize(
    ("build", "code"),
    [
        (lambda: start_options(CONFIGURED, "first"), "CONSUME_FROM_FIRST_DISABLED"),
        (lambda: start_options(PLAIN, "earliest"), "INVALID_OPTION"),
        (lambda: start_options(PLAIN, timestamp_ms=1), "CONFLICTING_OPTIONS"),
        (lambda: call_options(PLAIN, consume_threads=0), "INVALID_OPTION"),
        (lambda: call_options(PLAIN, consume_threads=1_001), "INVALID_OPTION"),
        (lambda: call_options(PLAIN, batch_size=1.5), "INVALID_OPTION"),
        (lambda: RunLimits(seconds=float("nan")), "INVALID_OPTION"),
    ],
)
def test_invalid_options_are_rejected(build: Callable[[], Any], code: str) -> None:
    with pytest.raises(BadInput) as raised:
        build()
    assert raised.value.code == code


def test_speculation_is_warned_about() -> None:
    assert speculation_warning("false") is None
    assert "spark.speculation" in speculation_warning("TRUE")


def test_max_seconds_excludes_start_up(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(consumer_run, "time", clock)
    run = consumer_run.ConsumerRun(
        None, None, None, None, None, None, RunLimits(seconds=5), True, False, None, None, None
    )
    clock.monotonic = lambda: 60
    assert run.batch_seconds() == 5
    clock.monotonic = lambda: 65
    assert run.batch_seconds() == 0
