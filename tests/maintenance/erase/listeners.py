"""Listeners for the erasure tests."""

from commitlake import ConsumeStatus


def accept(message):
    assert b"\0" not in message.body
    return ConsumeStatus.CONSUME_SUCCESS


def reject(message):
    """Fail with an error that quotes the body, as real listeners do."""
    raise ValueError(f"cannot process {message.body.decode()}")
