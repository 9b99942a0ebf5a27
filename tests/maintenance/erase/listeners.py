"""User code for the erasure tests."""

from pyspark.sql import functions as F

from commitlake import ConsumeStatus


def accept(message):
    assert b"\0" not in message.body
    return ConsumeStatus.CONSUME_SUCCESS


def reject(message):
    """Fail with an error that quotes the body, as real listeners do."""
    raise ValueError(f"cannot process {message.body.decode()}")


def tags_are_absent():
    return {"has no tags": F.col("tags").isNull()}
