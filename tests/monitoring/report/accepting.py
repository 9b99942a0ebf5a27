"""Listeners that accept every message, reject every message, or hold their group."""

from typing import Any

from commitlake import RetryLater
from commitlake.pipelines.messaging.consume import ConsumeStatus


def accept(message: Any) -> ConsumeStatus:
    return ConsumeStatus.CONSUME_SUCCESS


def reject(message: Any) -> ConsumeStatus:
    raise ValueError("out of stock")


def hold(message: Any) -> ConsumeStatus:
    raise RetryLater("10m")
