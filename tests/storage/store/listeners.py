"""Listeners for store tests, in a module that workers can import cheaply."""

from commitlake.pipelines.messaging.consume import ConsumeStatus


def accept(_: object) -> ConsumeStatus:
    return ConsumeStatus.CONSUME_SUCCESS
