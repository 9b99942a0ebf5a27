"""The windows of unique topics, and the retention that they need. The log is the only record of the keys."""

from collections.abc import Mapping
from datetime import timedelta

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.metadata.topics import Topics
from commitlake.pipelines.storage.rocketmq.limits import FARTHEST_MS
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.times import parse_duration_ms

OFF = "off"
_HOUR_MS = 3_600_000
_UNITS = (("d", 24 * _HOUR_MS), ("h", _HOUR_MS), ("m", 60_000), ("s", 1_000), ("ms", 1))

# The window of each unique topic, in milliseconds.
Windows = Mapping[str, int]


def unique_windows(topics: Topics) -> Windows:
    """Return the windows of the unique topics among `topics`."""
    return {name: config.unique_for_ms for name, config in topics.items() if config.unique_for_ms}


def parse_window_ms(window: str | timedelta) -> int:
    """Convert the option `--unique-for` to milliseconds, which are 0 for "off".

    >>> parse_window_ms("2m"), parse_window_ms(timedelta(seconds=1)), parse_window_ms("off")
    (120000, 1000, 0)
    """
    if window == OFF:
        return 0
    text = f"{window.total_seconds():.3f}s" if isinstance(window, timedelta) else str(window)
    window_ms = parse_duration_ms(text, name="--unique-for")
    if not 0 < window_ms <= FARTHEST_MS:
        raise BadInput(
            f"--unique-for is {text!r}; expected a duration from 1ms to {FARTHEST_MS}ms, or {OFF}.",
            code="INVALID_DURATION",
        )
    return window_ms


def format_window(window_ms: int) -> str:
    """Format a window exactly, as `--unique-for` accepts it.

    >>> format_window(30 * 86_400_000), format_window(5_400_000)
    ('30d', '90m')
    """
    return next(f"{window_ms // unit_ms}{unit}" for unit, unit_ms in _UNITS if window_ms % unit_ms == 0)


def window_hours(windows: Windows) -> dict[str, int]:
    """Return the least retention that each unique topic needs, in whole hours."""
    return {topic: -(-window_ms // _HOUR_MS) for topic, window_ms in windows.items()}


def expect_retention_covers(windows: Windows, settings: Settings) -> None:
    """Raise BadInput if the settings ask to delete a unique topic's messages within its window."""
    for topic, needed in sorted(window_hours(windows).items()):
        kept = {}
        if "fileReservedTime" in settings.given:
            kept["fileReservedTime"] = settings["fileReservedTime"]
        if settings["topicExpiryEnable"] and topic in settings.topic_hours:
            kept["topicReservedTime"] = settings.topic_hours[topic]
        for setting, hours in kept.items():
            if hours < needed:
                raise BadInput(
                    f"Topic {topic} would be unique for {format_window(windows[topic])}, but {setting} would delete "
                    f"its messages, and so free their keys, after {hours} h. Nothing was changed. Set {setting} to at "
                    f"least {needed} hours with `commitlake settings`, or choose a shorter --unique-for.",
                    code="RETENTION_TOO_SHORT",
                )
